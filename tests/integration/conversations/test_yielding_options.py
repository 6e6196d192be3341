"""An ``options`` function that yields: its clean-up and its errors."""

import asyncio
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from functools import partial

import anyio
import pytest

from tests.integration.conversations import shops
from tests.integration.conversations.conformance.script import Log, call, plan
from tests.integration.conversations.plain import KeepingAdapter
from tests.integration.conversations.shops import as_job
from tests.support.clusters import eventually, within
from zmqagents import Retry, current_user
from zmqagents.conversations import Conversation, ToolCall, ask, current_turn, host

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


async def test_connection_that_fails_in_the_replay_for_keeping_leaves_a_note(hosted):
    is_lost, entries = asyncio.Event(), []

    def options(turn):
        entries.append((current_turn().conversation, current_user().id))
        return connection(is_lost)

    ann = await hosted(obey, options=options, adapter=KeepingAdapter)
    await ann.send("ask", user="u1")
    is_lost.set()
    assert await ann.dismiss(keep=True)

    assert (await ann.pending(), (await ann.history())[-1].stopped) == ([], True)
    assert entries == [("ann", "u1")] * 2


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
