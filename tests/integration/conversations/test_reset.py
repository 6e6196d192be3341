"""``reset()`` repairs a conversation whose provider refuses every turn, since an image's URL has expired."""

import asyncio
import json

import httpx
import pytest

from tests.integration.conversations import carts, shops
from tests.integration.conversations.conformance.script import Log, plan
from tests.integration.conversations.plain import PlainAdapter, PlainAgent
from tests.integration.http import clerks
from tests.integration.http.clerks import CLERKS
from tests.integration.http.doors import PROTOCOLS, door_of
from tests.integration.http.servers import bearer_is_user, running
from tests.integration.http.stories import facts_in
from tests.support.clusters import endpoint_of, within
from tests.support.commands import run
from tests.support.internals import registry_of
from tests.support.timeouts import DEADLINE_S, NEVER_S
from zmqagents import BlockingClient, JobCancelledError, JobError, ReplaceRefusedError, Retry
from zmqagents.conversations import (
    Conversation,
    File,
    FunctionAdapter,
    InvalidAnswerError,
    Labels,
    UnsupportedError,
    ask,
    host,
)
from zmqagents.http import create_app, user_key
from zmqagents.runtime.durable.store.approvals import read_all
from zmqagents.runtime.durable.store.storage import MessageStore
from zmqagents.runtime.inspection import changes
from zmqagents.runtime.schema import APPROVALS

pytestmark = pytest.mark.integration

PHOTO = File("image/png", url="https://files.example/signed-photo.png")
NOTES = File("text/plain", b"Notes on tea. " * 100)  # large enough for the history to refer to the state's copy


def marking_soak(names, *kept):
    return [pytest.param(name, marks=() if name in kept else pytest.mark.soak) for name in names]


@pytest.fixture(autouse=True)
def log(tmp_path, monkeypatch):
    """Once the log has the line "expired", the provider refuses every prompt with the photo."""
    respond = clerks.respond

    async def respond_unless_expired(messages):
        if "expired" in Log().lines() and "signed-photo" in repr(messages):
            raise ValueError("the provider can't download the image")
        return await respond(messages)

    monkeypatch.setattr(clerks, "respond", respond_unless_expired)
    monkeypatch.setattr(Log, "folder", tmp_path)
    return Log(tmp_path / "ann")


@pytest.fixture
def open_chat(here, there):
    async def host_clerk(framework="pydantic_ai", **options):
        await host(there, CLERKS[framework](), name="clerk", **options)
        await within(here.wait_for_agents("clerk"))
        return Conversation(here, "clerk", "ann")

    return host_clerk


async def say(chat, text, **options):
    return (await within((await chat.submit(text, **options)).result())).text


async def fail(chat, text, **options):
    turn = await chat.submit(text, **options)
    with pytest.raises(Exception, match="provider"):
        await within(turn.result())
    return turn


def last_prompt(log):
    return facts_in([line for line in log.lines() if line.startswith("prompt ")][-1], "signed-photo")


@pytest.mark.parametrize("framework", CLERKS)
async def test_refused_conversation_goes_on_with_its_history_and_title(open_chat, log, framework):
    chat = await open_chat(framework, max_replaceable=5)
    await say(chat, "<m1>", files=[PHOTO, NOTES], turn_id="m1")
    await say(chat, "<m2>", turn_id="m2")
    await chat.update(title="Tea", metadata={"pinned": True})
    history = await chat.history()
    log.add("expired")
    refused = await fail(chat, "<m3>", turn_id="m3")

    assert await within(chat.reset())
    assert (await chat.history(), await chat.labels()) == (history, Labels("Tea", {"pinned": True}))
    assert history[0].files == (PHOTO, NOTES)
    for replaced in ("m1", "m2"):
        with pytest.raises(ReplaceRefusedError, match="reset") as refusal:
            await within(chat.send("<m4>", replaces=replaced, through="m2", force=True))
        assert not refusal.value.needs_force
    await refused.retry()
    assert ((await within(refused.result())).text, last_prompt(log)) == ("Answer-m3", ["<m3"])
    assert (await say(chat, "<m4>", replaces="m3"), last_prompt(log)) == ("Answer-m4", ["<m4"])


def team():
    from autogen_agentchat.teams import RoundRobinGroupChat

    return RoundRobinGroupChat([clerks.agentchat()], max_turns=1)


def workflow():
    framework = pytest.importorskip("agent_framework")
    return framework.WorkflowBuilder(start_executor=clerks.agent_framework()).build().as_agent("clerk")


@pytest.mark.soak
@pytest.mark.parametrize("make", [team, lambda: team, lambda: workflow], ids=["shared team", "team", "workflow"])
async def test_members_start_afresh_too(there, log, make):
    await host(there, make(), name="clerk")
    chat = Conversation(there, "clerk", "ann")
    await say(chat, "<m1>")
    await say(chat, "<m2 refund>")
    await within(chat.reset())
    await say(chat, "<m3>")
    assert last_prompt(log) == ["<m3"]


async def test_function_has_nothing_to_forget(there):
    async def shout(text):
        return text.upper()

    await host(there, shout, name="crier", adapter=FunctionAdapter)
    chat = Conversation(there, "crier", "ann")
    await say(chat, "one")
    assert await within(chat.reset())
    await say(chat, "two")
    assert [entry.text for entry in await chat.history()] == ["one", "ONE", "two", "TWO"]


@pytest.mark.parametrize("framework", marking_soak(CLERKS, "pydantic_ai"))
async def test_failed_turn_that_awaits_keeping_ends_in_the_history(open_chat, log, framework):
    chat = await open_chat(framework, keep_failed=True)
    await say(chat, "<m1>", files=[PHOTO])
    failed = await fail(chat, "<m2 mail fail>")
    await within(chat.reset())
    assert [(entry.failed, entry.messages[0].name) for entry in await chat.history(1) if entry.messages] == [
        (True, "mail")
    ]
    await failed.retry()
    with pytest.raises(JobCancelledError, match="kept"):
        await within(failed.result())
    await say(chat, "<m3>")
    assert (last_prompt(log), log.lines().count("did mail")) == (["<m3"], 1)


@pytest.mark.parametrize("framework", marking_soak(CLERKS, "langgraph"))
async def test_earlier_failure_neither_repeats_its_tool_nor_brings_the_state_back(open_chat, log, framework):
    chat = await open_chat(framework, keep_failed=False)
    await say(chat, "<m1>", files=[PHOTO])
    failed = await fail(chat, "<m2 mail fail>")
    await within(chat.reset())
    log.add("expired")
    await failed.retry()
    with pytest.raises(JobError, match="finished tools would run again"):
        await within(failed.result())
    assert not await within(failed.cancel(keep=True))
    await say(chat, "<m3>")
    assert (last_prompt(log), log.lines().count("did mail")) == (["<m3"], 1)
    await within((await fail(chat, "<m4 mail fail>")).cancel(keep=True))
    await say(chat, "<m5>")
    assert last_prompt(log) == ["<m3", "<m4", "Receipt-mail", "<m5"]


@pytest.mark.parametrize("framework", marking_soak(CLERKS, "pydantic_ai"))
async def test_open_request_is_dismissed_and_its_turn_stays(open_chat, log, framework):
    chat = await open_chat(framework)
    await say(chat, "<m1 mail refund>")
    [request] = await chat.pending()
    await within(chat.reset())
    with pytest.raises(InvalidAnswerError):
        await chat.answer({request.id: True})
    await say(chat, "<m2>")
    assert (last_prompt(log), "did refund" in log.lines()) == (["<m2"], False)
    assert [(entry.cancelled, entry.requests) for entry in await chat.history()] == [(False, ())] * 4


async def test_request_leaves_the_inbox_and_loses_its_deadline(hosted, there):
    chat = await hosted(lambda _: ask("Pay?", kind="approval", approvers="managers"), answer_timeout_s=NEVER_S)

    async def count_records():
        inbox = await read_all(MessageStore(registry_of(there).store), [kind.of_agents("") for kind in APPROVALS])
        return len(inbox), len(await there.reminders(await chat.agent_id()))

    await say(chat, "Pay.", user="ann")
    assert await count_records() == (1, 1)
    await within(chat.reset())
    assert (await count_records(), await chat.pending()) == ((0, 0), [])


async def test_running_turn_ends_first(hosted):
    has_begun, may_end = asyncio.Event(), asyncio.Event()

    async def respond(turn):
        has_begun.set()
        await may_end.wait()
        return repr(turn.state)

    chat = await hosted(respond)
    turn = await chat.submit("one")
    await within(has_begun.wait())
    resetting = asyncio.create_task(chat.reset())
    await chat.history()  # a round trip, in which the reset may arrive
    may_end.set()
    assert await within(resetting)
    assert ((await within(turn.result())).text, await say(chat, "two")) == ("None", "None")


async def test_turn_that_waits_for_a_retry_is_overtaken_and_the_queue_goes_on(open_chat, log):
    chat = await open_chat()
    await say(chat, "<m1>", files=[PHOTO])
    log.add("expired")
    await chat.submit("<m2>", retry=Retry(attempts=1_000, backoff_s=0.05))
    queued = await chat.submit("<m3>")
    await within(chat.reset())
    await within(queued.result())
    assert last_prompt(log) == ["<m2", "<m3"]


async def test_turn_cant_reset_its_own_conversation(hosted, there):
    chat = await hosted(lambda _: Conversation(there, "plain", "ann").reset())
    with pytest.raises(RuntimeError, match="its own turn"):
        await within(chat.send("Forget it."))


async def test_factory_creates_another_agent(here, there):
    def make():
        heard = []

        async def respond(turn):
            heard.append(turn.input.text)
            return " ".join(heard)

        return PlainAgent(respond)

    await host(there, make, adapter=PlainAdapter)
    chat = Conversation(here, "plain", "ann")
    await say(chat, "one")
    await within(chat.reset())
    assert await say(chat, "two") == "two"


@pytest.mark.parametrize("framework", carts.FRAMEWORKS)
async def test_persisted_fields_stay_with_the_changes_of_a_waiting_turn(there, framework, request):
    pytest.importorskip({"openai_agents": "agents"}.get(framework, framework))
    request.addfinalizer(carts.undeploy)
    ordered = []
    chat = await carts.host_shop(there, framework, carts.deploy(), ordered)
    await shops.as_job(chat, plan("first", [carts.ADD]))
    await shops.as_job(chat, plan("second", [carts.ADD], [carts.ORDER]))
    await within(chat.reset())
    await shops.as_job(chat, plan("third", [carts.ORDER]))
    await carts.approve(chat)
    assert list(map(len, ordered)) == [2]
    assert "first" not in repr((await there.agent_save_state(await chat.agent_id()))["agent"])


async def test_adapter_that_would_lose_persisted_fields_is_refused(hosted):
    class Persisting(PlainAdapter):
        def persistable_fields(self):
            return None

    chat = await hosted(adapter=Persisting, persisted_fields=["cart"], options=lambda _: {})
    await say(chat, "one")
    with pytest.raises(UnsupportedError, match="state_after_reset"):
        await within(chat.reset())
    assert await say(chat, "two") == "one two"


async def test_shared_state_is_emptied_and_an_open_page_learns_of_it(open_chat, monkeypatch):
    monkeypatch.setattr(changes, "WATCH_S", 0.02)
    chat = await open_chat("agent_framework", shared_state=["recipe"])
    await say(chat, "<m1>", context={"state": {"recipe": "tea"}})
    assert await chat.shared_state() == {"recipe": "tea"}
    events = chat.changes()
    await within(anext(events))
    await within(chat.reset())
    await within(anext(events))
    await events.aclose()
    assert await chat.shared_state() == {}


@pytest.mark.parametrize("framework", marking_soak(CLERKS, "agentchat"))
async def test_next_version_loads_a_reset_conversation(cluster, there, store, open_chat, log, framework):
    chat = await open_chat(framework)
    await say(chat, "<m1>", files=[NOTES])
    await within(chat.reset())
    await within(there.close())
    successor = await cluster.host(state=store)
    await host(successor, CLERKS[framework](), name="clerk", version=2, migrate=lambda state, _: state)
    chat = Conversation(successor, "clerk", "ann")
    await say(chat, "<m2>")
    assert (last_prompt(log), (await chat.history())[0].files) == (["<m2"], (NOTES,))


async def test_unknown_conversation_is_not_created(hosted, there):
    chat = await hosted()
    assert not await within(chat.reset())
    assert await registry_of(there).store.rows("plain/", "", 1) == []


@pytest.mark.parametrize("framework", marking_soak(["pydantic_ai", "langgraph"]))
@pytest.mark.parametrize("protocol", PROTOCOLS)
async def test_page_goes_on_after_a_reset(open_chat, here, tmp_path, protocol, framework):
    await open_chat(framework)
    log = Log(tmp_path / user_key("ann", "c"))
    options = {"headers": {"authorization": "Bearer ann"}, "timeout": DEADLINE_S, "trust_env": False}
    async with (
        running(create_app(here, conversations=["clerk"], authenticate=bearer_is_user)) as url,
        httpx.AsyncClient(base_url=url, **options) as client,
        door_of(protocol, client) as door,
    ):
        await door.send("<m1> signed-photo")
        await door.send("<m2 mail fail>")
        log.add("expired")
        await door.send("<m3>")
        await within(Conversation(here, "clerk", user_key("ann", "c")).reset())
        await door.send("<m4>")
        assert (last_prompt(log), log.lines().count("did mail")) == (["<m4"], 1)
        for page in (await door.page(), await door.reload()):
            assert ("Answer-m1" in page, "Answer-m4" in page) == (True, True)


async def test_blocking_client_resets(hosted, there):
    chat = await hosted()
    await say(chat, "one")

    def reset():
        with BlockingClient(cluster=there.config.cluster, seeds=[endpoint_of(there)], discovery="none") as client:
            return client.conversation("plain", "ann").reset()

    assert (await within(asyncio.to_thread(reset)), await say(chat, "two")) == (True, "two")


@pytest.mark.soak
async def test_command_resets_a_conversation_as_the_list_shows_it(open_chat, there, log):
    chat = await open_chat("agent_framework")
    await say(chat, "<m1>")
    place = ["--cluster", there.config.cluster, "--seed", endpoint_of(there), "--discovery", "none"]
    done = await run("state", "reset", "clerk.conversations/ann", "--json", *place)
    assert json.loads(done.stdout) == {"reset": "clerk.conversations/ann"}, done.stderr
    await say(chat, "<m2>")
    assert last_prompt(log) == ["<m2"]


@pytest.mark.soak
async def test_command_fails_for_an_unknown_conversation(hosted, there):
    await hosted()
    place = ["--cluster", there.config.cluster, "--seed", endpoint_of(there), "--discovery", "none"]
    done = await run("state", "reset", "plain/bob", *place)
    assert (done.status, "no conversation plain/bob" in done.stderr) == (1, True)
