"""The recipes for back ends, with a real MCP server and PostgreSQL connections that fail."""

import asyncio
from contextlib import nullcontext
from functools import partial

import psycopg
import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from tests.integration.conversations import shops
from tests.integration.conversations.conformance.script import Log, call, plan
from tests.integration.conversations.shops import as_job
from tests.integration.conversations.test_uncommitted_writes import Credit
from tests.integration.docs.test_conversation_guides import run_block
from tests.support.clusters import eventually, within
from tests.support.mcp_shop import mcp_shop
from zmqagents import RemoteCallError, Retry, step
from zmqagents.conversations import Conversation, host

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:Use `streamable_http_client`:DeprecationWarning"),  # in the frameworks
]

mcp_recipe = partial(run_block, "../examples/recipes/mcp-servers.md")


@pytest.fixture(autouse=True)
def logs(tmp_path, monkeypatch):
    monkeypatch.setattr(Log, "folder", tmp_path)


@pytest.mark.parametrize("commits", [True, False])
async def test_yielded_session_is_closed_and_a_missing_commit_is_refused(runtime, tmp_path, commits):
    from pydantic_ai import RunContext

    async def credit(ctx: RunContext) -> str:
        ctx.deps.add(Credit())
        await (ctx.deps.commit() if commits else ctx.deps.flush())
        return "credited"

    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/app.db")
    async with engine.begin() as connection:
        await connection.run_sync(Credit.metadata.create_all)
    names = await run_block("back-end.md", 'yield {"deps": db}', Session=async_sessionmaker(engine))
    await host(runtime, shops.pydantic_ai([credit]), name="shop", options=names["options"])
    turn = await Conversation(runtime, "shop", "ann").submit(plan("a", [call("credit")]), retry=Retry(attempts=1))
    with nullcontext() if commits else pytest.raises(RuntimeError, match="without committing"):
        await turn.result()
    checked_out = engine.pool.checkedout()
    await engine.dispose()

    assert checked_out == 0


@pytest.fixture
async def shop():
    async with mcp_shop() as server:
        yield server


@pytest.fixture(params=["MCPServerStreamableHttp", "TurnTools"])
async def ann(request, runtime, shop):
    given = {"agent": shops.openai_agents([]), "model": shops.scripted("langgraph").Model()}
    names = await mcp_recipe(request.param, URL=shop.url, token_of=lambda user: asyncio.sleep(0, user.id), **given)
    await host(runtime, names["agent"], name="shop", options=names["options"], keep_failed=True)
    return Conversation(runtime, "shop", "ann")


def buying(*items, **options):
    return plan(items[0], *([call("buy", item=item)] for item in items), **options)


@pytest.mark.parametrize("outage", ["503", "reset"])
async def test_mcp_outage_fails_only_its_turns_and_each_user_has_a_token(runtime, ann, shop, outage):
    bob = Conversation(runtime, "shop", "bob")
    turn = await ann.submit(buying("tea", "jam", hold=1), user="ann")
    await eventually(lambda: "model tea 1" in Log(Log.folder / "ann").lines())
    shop.outage = outage
    Log(Log.folder / "ann").add("go")
    with pytest.raises(ConnectionError, match="has cancelled the turn"):
        await within(turn.result())
    with pytest.raises((RemoteCallError, ConnectionError), match=r"503|ReadError|disconnected|cancelled the turn"):
        await within(as_job(bob, buying("ham"), user="bob"))

    shop.outage = None
    job = await turn.job()
    await job.retry()
    assert (await within(turn.result())).text == "Heard tea <jam for ann> <tea for ann>"
    assert (await as_job(bob, buying("ham"), user="bob")).text == "Heard ham <ham for bob>"
    assert shop.sold == ["tea", "jam", "ham"]
    assert not (await job.status()).warnings


@pytest.mark.parametrize("is_stopped", [False, True])
async def test_failed_turn_is_kept_in_its_short_form_during_an_mcp_outage(ann, shop, caplog, is_stopped):
    turn = await ann.submit(buying("tea", fail=True), user="ann", retry=Retry(attempts=1 + is_stopped, backoff_s=3_600))
    await eventually(lambda: "the model is down" in caplog.text)
    shop.outage = "503"
    if is_stopped:
        assert await within(turn.cancel(keep=True))
    with pytest.raises(RemoteCallError, match="503"):
        await within(as_job(ann, buying("jam"), user="ann"))

    shop.outage = None
    assert (await as_job(ann, buying("ham"), user="ann")).text == "Heard tea ham <ham for ann>"
    assert shop.sold == ["tea", "ham"]
    assert "keeps only the names of its tools" in caplog.text


@pytest.mark.parametrize("outage", ["503", "reset"])
async def test_pydantic_ai_continues_after_an_mcp_outage_with_its_users_token(runtime, shop, outage):
    names = await mcp_recipe("MCPToolset", URL=shop.url, token_of=lambda user: asyncio.sleep(0, user.id))
    await host(runtime, shops.pydantic_ai([]), name="shop", options=names["options"])
    turn = await Conversation(runtime, "shop", "ann").submit(buying("tea", "jam", hold=1), user="ann")
    await eventually(lambda: "model tea 1" in Log(Log.folder / "ann").lines())
    shop.outage = outage
    Log(Log.folder / "ann").add("go")
    with pytest.raises((RemoteCallError, ConnectionError), match=r"503|ReadError|disconnected"):
        await within(turn.result())

    shop.outage = None
    await turn.retry()
    assert (await within(turn.result())).text == "Heard tea <jam for ann> <tea for ann>"
    assert shop.sold == ["tea", "jam"]


async def test_agent_from_options_remembers_its_hand_off(runtime, caplog):
    hosted, speakers = shops.openai_agents([]), []

    def options(turn):
        billing = hosted.clone(name="billing", instructions=lambda _run, _agent: speakers.append(turn.identity.id))
        yield {"agent": hosted.clone(name="triage", handoffs=[billing])}

    await host(runtime, hosted, name="shop", options=options)
    chat = Conversation(runtime, "shop", "ann")
    await as_job(chat, plan("a", [call("transfer_to_billing")]), turn_id="first")
    await as_job(chat, plan("b"), turn_id="second")

    assert speakers == ["first", "second"]
    assert "has answered last" not in caplog.text


@pytest.fixture(scope="module")
def order_model():
    django = pytest.importorskip("django")
    from django.conf import settings
    from django.db import models

    if not settings.configured:
        settings.configure(LOGGING_CONFIG=None)
    django.setup()

    class Order(models.Model):
        item = models.TextField()

        class Meta:
            app_label = "recipes"

    return Order


@pytest.fixture
def database(order_model, postgresql_server, monkeypatch):
    """A connection to the schema that Django uses, with persistent connections."""
    from asgiref.local import Local
    from django.db import connections

    url = postgresql_server.fresh_url()
    options = psycopg.conninfo.conninfo_to_dict(url, application_name="django")
    default = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "CONN_MAX_AGE": None, "OPTIONS": options}
    monkeypatch.setattr(connections, "settings", connections.configure_settings({"default": default}))
    monkeypatch.setattr(connections, "_connections", Local(thread_critical=True))
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute("CREATE TABLE recipes_order (id serial PRIMARY KEY, item text)")
        yield connection


@pytest.mark.parametrize("tool", ["add_order", "count_orders"])
@pytest.mark.parametrize("build", [None, *shops.FRAMEWORKS, shops.openai_agents])
async def test_django_works_again_after_a_dropped_connection(runtime, order_model, database, build, tool):
    function = (await run_block("../examples/recipes/django.md", "async_db", Order=order_model))[tool]
    arguments = {"item": "tea"} if tool == "add_order" else {}

    class Clerk(RoutedAgent):
        @rpc
        async def on_order(self, message: str, ctx: MessageContext) -> int:
            return await (step("add", function, "tea") if arguments else step("count", asyncio.to_thread, function))

    async def use(key):
        if build is None:
            return await (await runtime.submit("", AgentId("shop", key))).result()
        turn = await Conversation(runtime, "shop", key).submit(plan("a", [call(tool, **arguments)]))
        [result] = [part.message.result async for part in turn.parts() if hasattr(part.message, "result")]
        return int(result)

    def select(what, condition="true"):
        database.execute("SELECT pg_stat_clear_snapshot()")
        query = f"SELECT {what} FROM pg_stat_activity WHERE application_name = 'django' AND {condition}"
        return database.execute(query).fetchall()

    if build is None:
        await Clerk.register(runtime, "shop", lambda: Clerk(""))
    else:
        await host(runtime, lambda: build([function]), name="shop")
    with database.transaction():
        database.execute("LOCK recipes_order")
        cut_off = asyncio.create_task(use("cut"))
        await eventually(lambda: select("pg_terminate_backend(pid)", "wait_event_type = 'Lock'"))
        [failure] = await within(asyncio.gather(cut_off, return_exceptions=True))

    assert isinstance(failure, Exception)
    assert [await use(key) for key in "ab"] == ([1, 2] if arguments else [0, 0])
    await eventually(lambda: not select("pid"))
