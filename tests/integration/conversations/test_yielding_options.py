"""An ``options`` function that yields: its clean-up, its errors, and the warning of uncommitted writes."""

import asyncio
from contextlib import asynccontextmanager, contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial

import anyio
import pytest
from sqlalchemy import create_engine, insert, text
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from tests.integration.conversations import shops
from tests.integration.conversations.conformance.script import Log, call, plan
from tests.integration.conversations.plain import KeepingAdapter
from tests.integration.conversations.shops import as_job
from tests.support.clusters import eventually, within
from zmqagents import JobError, Retry, current_user
from zmqagents.conversations import Conversation, ToolCall, ToolResult, ask, current_turn, host

pytestmark = pytest.mark.integration

tenant = ContextVar("tenant")


def sync_options(ends, turn):
    previous = tenant.set("acme")
    try:
        yield {"db": "open"}
        ends.append(None)
    except BaseException as error:  # noqa: BLE001
        ends.append(type(error))
    tenant.reset(previous)


async def async_options(ends, turn):
    with contextmanager(sync_options)(ends, turn) as options:
        yield options


class CallableOptions:
    __call__ = staticmethod(async_options)


async def obey(turn):
    if turn.input.text == "ask":
        await turn.step("pay", lambda: asyncio.sleep(0))
        await ask("Sure?")
    if turn.input.text == "hang":
        await turn.emit(ToolCall("1", "hang"))
        await asyncio.Event().wait()
    if turn.input.text == "fail":
        raise KeyError("the turn")
    return f"{turn.options.get('db')} for {tenant.get(None)}"


@pytest.mark.parametrize(
    "options",
    [sync_options, async_options, CallableOptions(), contextmanager(sync_options), asynccontextmanager(async_options)],
)
async def test_clean_up_sees_each_attempts_end_and_cannot_swallow_it(hosted, options):
    ends = []
    ann = await hosted(obey, options=partial(options, ends))

    with pytest.raises(KeyError):
        await as_job(ann, "fail", retry=Retry(attempts=2, backoff_s=0.01))
    [request] = (await ann.send("ask")).requests
    assert (await ann.send(answers={request.id: 1})).text == "open for acme"
    turn = await ann.submit("hang")
    await anext(turn.parts())
    await turn.cancel()

    await eventually(lambda: len(ends) == 5)
    assert ends == [KeyError, KeyError, asyncio.CancelledError, None, asyncio.CancelledError]


async def test_failing_clean_up_fails_a_successful_turn_but_replaces_no_other_end(hosted, caplog):
    async def options(turn):
        try:
            yield {}
        finally:
            raise OSError("the clean-up")

    ann = await hosted(obey, options=options)
    with pytest.raises(OSError, match="the clean-up"):
        await ann.send("succeed")
    with pytest.raises(KeyError):
        await ann.send("fail")

    assert await ann.history() == []
    assert (await ann.send("ask")).requests
    assert caplog.text.count("the clean-up in the options= function of 'plain' has failed") == 2


@pytest.mark.parametrize(("values", "error"), [([], "exactly once"), ([{}, {}], "exactly once"), ([1], "dictionary")])
async def test_options_must_yield_one_dictionary(hosted, values, error):
    closed = []

    async def options(turn):
        try:
            for value in values:
                yield value
        finally:
            closed.append(True)

    with pytest.raises(TypeError, match=error):
        await (await hosted(options=options)).send("a")
    assert closed


@asynccontextmanager
async def connection(is_lost):
    """Fails as an MCP client does."""

    async def read():
        await is_lost.wait()
        is_lost.clear()
        raise OSError("lost")

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(read)
        yield {}
        tasks.cancel_scope.cancel()


async def test_task_group_does_not_wrap_the_turns_error(hosted, caplog):
    with pytest.raises(KeyError):
        await (await hosted(obey, options=lambda _: connection(asyncio.Event()))).send("fail")
    assert "clean-up" not in caplog.text


async def test_connection_that_fails_in_the_replay_for_keeping_fails_only_that(hosted):
    is_lost, entries = asyncio.Event(), []

    def options(turn):
        entries.append((current_turn().conversation, current_user().id))
        return connection(is_lost)

    ann = await hosted(obey, options=options, adapter=KeepingAdapter)
    await ann.send("ask", user="u1")
    is_lost.set()
    with pytest.raises(ConnectionError, match="has cancelled the turn"):
        await ann.dismiss(keep=True)

    assert await ann.dismiss(keep=True)
    assert entries == [("ann", "u1")] * 3


class Base(DeclarativeBase):
    pass


class Credit(Base):
    __tablename__ = "credit"
    id: Mapped[int] = mapped_column(primary_key=True)


@pytest.fixture
def db():
    engine = create_engine("sqlite://")
    Base.metadata.create_all(engine)
    with Session(engine) as session:
        yield session
    engine.dispose()


@pytest.fixture(params=[*shops.FRAMEWORKS, shops.openai_agents, shops.agentchat_team, shops.workflow])
def build(request, tmp_path, monkeypatch):
    monkeypatch.setattr(Log, "folder", tmp_path)
    return request.param


@pytest.mark.slow
async def test_slow_clean_up_finishes_after_a_failure_a_question_keeping_and_stop(runtime, build):
    closed = []

    async def confirm() -> str:
        """Asks."""
        return await ask("Sure?")

    async def options(turn):
        try:
            yield {}
        finally:
            await asyncio.sleep(0.01)
            closed.append(turn.identity.id)

    await host(runtime, lambda: build([confirm]), name="shop", options=options)
    ann = Conversation(runtime, "shop", "ann")
    with pytest.raises(Exception, match="the model is down"):
        await as_job(ann, plan("a", fail=True), turn_id="failed")
    await as_job(ann, plan("b", [call("confirm")]), turn_id="asked")
    can_keep = build not in (shops.agentchat_team, shops.workflow)
    await ann.dismiss(keep=can_keep)
    turn = await Conversation(runtime, "shop", "bob").submit(plan("c", hold=0), turn_id="stopped")
    await eventually(Log(Log.folder / "bob").lines)
    await turn.cancel()

    await eventually(lambda: "stopped" in closed)
    assert closed == ["failed", *["asked"] * (1 + can_keep), "stopped"]


@pytest.mark.slow
async def test_retry_after_a_lost_connection_repeats_only_the_cut_off_tool(runtime, build):
    is_lost, calls, numbers = asyncio.Event(), [], iter("12")

    async def pay(key: str) -> str:
        """Pays."""
        calls.append(key + tenant.get())
        if calls[-1] == "b1":
            is_lost.set()
            await asyncio.Event().wait()
        return f"<{key}>"

    async def options(turn):
        tenant.set(next(numbers))
        async with connection(is_lost):
            yield {}

    await host(runtime, lambda: build([pay]), name="shop", options=options)
    message = plan("hi", [call("pay", key="a")], [call("pay", key="b")])
    retry = Retry(on=ConnectionError, backoff_s=0.01)
    response = await within(as_job(Conversation(runtime, "shop", "ann"), message, retry=retry))

    assert (response.text, calls) == ("Heard hi <a> <b>", ["a1", "b1", "b2"])


@dataclass(slots=True)
class Deps:
    db: Session


WRITES = {
    "add": lambda db: db.add(Credit()),
    "flush": lambda db: (db.add(Credit()), db.flush()),
    "statement": lambda db: db.execute(insert(Credit)),
    "text": lambda db: db.execute(text(" INSERT INTO credit VALUES (1)")),
}


@pytest.mark.parametrize("commits", ["never", "in the tool", "in the clean-up", "automatically"])
async def test_answer_stops_if_the_pause_has_rolled_back_a_finished_tools_writes(hosted, db, commits):
    async def pay(turn):
        await turn.emit(ToolCall("1", "pay"))
        if commits == "automatically":
            db.connection(execution_options={"isolation_level": "AUTOCOMMIT"})
        WRITES["statement"](db)
        if commits == "in the tool":
            db.commit()
        await turn.emit(ToolResult("1", "pay"))

    async def respond(turn):
        await turn.step("pay", partial(pay, turn))
        return await ask("Sure?")

    def options(_turn):
        try:
            yield {"deps": Deps(db)}
        finally:
            (db.commit if commits == "in the clean-up" else db.rollback)()

    ann = await hosted(respond, options=options)
    [request] = (await ann.send("go")).requests
    is_lost = db.get(Credit, 1) is None
    assert is_lost == (commits == "never")
    with pytest.raises(JobError, match="rolled back") if is_lost else nullcontext():
        await ann.send(answers={request.id: "yes"})


@pytest.mark.parametrize(
    ("events", "warns"),
    [
        *((f"+a {write} -a ask", True) for write in WRITES),
        ("+a +b flush -a ask", True),
        ("flush", True),
        ("+a flush commit read -a", False),
        ("+a +b flush -a commit -b", False),
        ("+a flush ask", False),
    ],
)
async def test_job_warns_of_a_tool_that_finishes_with_uncommitted_writes(hosted, db, events, warns):
    actions = {**WRITES, "commit": Session.commit, "read": lambda db: db.get(Credit, 1)}

    async def respond(turn):
        for event in events.split():
            if event in actions:
                actions[event](db)
            elif event == "ask":
                await ask("Sure?")
            else:
                await turn.emit((ToolCall if event[0] == "+" else ToolResult)(event[1], "pay"))
        return "done"

    def options(turn):
        yield {"deps": Deps(db)}

    turn = await (await hosted(respond, options=options)).submit("go")
    await turn.result()

    assert ("commit in the tool" in str((await (await turn.job()).status()).warnings)) == warns
