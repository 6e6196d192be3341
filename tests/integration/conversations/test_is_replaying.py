"""A hook that ``is_replaying()`` guards meters each call of a turn once, however often the turn is replayed."""

import asyncio
from importlib import import_module

import pytest

from tests.integration.conversations import metered
from tests.integration.conversations.conformance.script import Log, call, plan
from tests.integration.conversations.plain import KeepingAdapter
from tests.integration.conversations.shops import as_call, as_job
from tests.support.clusters import eventually, within
from zmqagents import Retry, is_replaying, step, wait_for_signal
from zmqagents.conversations import Conversation, Usage, ask, host

pytestmark = pytest.mark.integration

RETRY = Retry(attempts=2, backoff_s=0.01)
FRAMEWORKS = [
    *(pytest.param(build, {}, id=build.__name__) for build in metered.FRAMEWORKS),
    pytest.param(metered.pydantic_ai, {"replay_tool_hooks": True}, id="replay_tool_hooks"),
]


@pytest.fixture
def log(tmp_path, monkeypatch):
    monkeypatch.setattr(Log, "folder", tmp_path)
    return Log(tmp_path / "ann")


async def chat_with(runtime, build, options):
    await host(runtime, build, name="clerk", **options)
    return Conversation(runtime, "clerk", "ann")


def work(key, after=""):
    return call("work", key=key, after=after)


async def send(chat, text="", **given):
    return await chat.send(text, **given)


def team():
    return import_module("autogen_agentchat.teams").RoundRobinGroupChat([metered.agentchat()], max_turns=1)


@pytest.mark.parametrize(("build", "options"), [*FRAMEWORKS, pytest.param(team, {}, id="team")])
@pytest.mark.parametrize("say", [send, as_call, as_job])
async def test_approvals_meter_each_call_once(there, log, build, options, say):
    chat = await chat_with(there, build, options)
    beside = [call("confirm", order=2), work("b"), call("confirm", order=3)]
    rounds = [[work("a")], [call("refund", order=1)], beside, [call("refund", order=4)], [work("c")]]

    response = await within(say(chat, plan("one", *rounds)))
    while response.requests:
        response = await within(say(chat, answers={request.id: True for request in response.requests}))

    assert metered.counts(log) == (6, 6, 7, 7)


@pytest.mark.parametrize(("build", "options"), FRAMEWORKS)
async def test_retry_meters_no_finished_call_again(there, log, build, options):
    chat = await chat_with(there, build, options)
    turn = await chat.submit(plan("one", [work("a")], [work("b"), work("c")], fail=True), retry=Retry(attempts=1))
    with pytest.raises(Exception, match="the model is down"):
        await within(turn.result())
    log.add("repaired")

    await turn.retry()
    await within(turn.result())

    # A graph's node is one step, so the hook before the failed call runs anew with it.
    assert metered.counts(log) == (4 if build is metered.langgraph else 3, 3, 3, 3)


@pytest.mark.parametrize(("build", "options"), FRAMEWORKS)
async def test_next_worker_meters_the_end_of_a_cut_off_tool_but_not_the_tool_beside_it(
    cluster, store, there, log, build, options
):
    chat = await chat_with(there, build, options)
    turn = await chat.submit(plan("one", [work("a", after="go"), work("b")]), turn_id="m1")
    job = await turn.job()
    await eventually(lambda: "after tool" in log.lines())
    while not any("work" in one.name for one in await job.steps()):  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    await there.close()
    log.add("go")

    chat = await chat_with(await cluster.host(state=store), build, options)
    await within(chat.turn("m1").result())

    before_model, after_model, _, after_tool = metered.counts(log)
    assert (before_model, after_model, after_tool) == (2, 2, 2)


def openai_manager():
    inner = metered.openai_agents()
    return inner.clone(name="manager", tools=[inner.as_tool("delegate", None)])


def pydantic_manager():
    manager = metered.pydantic_ai()

    @manager.tool_plain
    async def delegate(input: str) -> str:  # noqa: A002
        return (await metered.pydantic_ai().run(input)).output

    return manager


@pytest.mark.parametrize("build", [openai_manager, pydantic_manager])
@pytest.mark.parametrize("say", [send, as_job])
async def test_approvals_within_a_delegate_meter_each_call_once(there, log, build, say):
    chat = await chat_with(there, build, {"replay_tool_hooks": False} if build is pydantic_manager else {})
    inner = plan("two", [work("a")], [call("refund", order=1)], [call("refund", order=2)])

    response = await within(say(chat, plan("one", [call("delegate", input=inner)])))
    while response.requests:
        response = await within(say(chat, answers={request.id: True for request in response.requests}))

    assert metered.counts(log) == (6, 6, 4, 4)


async def model(turn, name="model"):
    return await turn.step(name, lambda: asyncio.sleep(0, is_replaying()), usage=lambda _: Usage())


async def test_replay_ends_at_the_call_that_runs_and_stays_outside_it(hosted):
    seen, errors = [], [ConnectionError()]

    async def respond(turn):
        seen.append(is_replaying())
        await model(turn)
        seen.append(is_replaying())
        if errors:
            raise errors.pop()
        seen.append(await model(turn))
        seen.append(is_replaying())
        return ""

    await as_job(await hosted(respond), "Go", retry=RETRY)
    assert seen == [False, False, True, True, False, False]


async def test_calls_within_a_tool_that_asks_are_replaying_up_to_the_answer(hosted):
    seen = []

    async def respond(turn):
        async def tool():
            await model(turn)
            seen.append(is_replaying())
            await ask("Sure?")
            seen.append(is_replaying())

        await turn.step("tool", tool)
        return ""

    chat = await hosted(respond)
    [request] = (await chat.send("Go")).requests
    await chat.send(answers={request.id: "yes"})
    assert seen == [False, True, False]


async def test_own_step_is_new_work(hosted):
    seen, errors = [], [ConnectionError()]

    async def respond(turn):
        await model(turn)
        if errors:
            raise errors.pop()
        seen.extend([is_replaying(), await step("own", is_replaying), is_replaying()])
        return ""

    await as_job(await hosted(respond), "Go", retry=RETRY)
    assert seen == [True, False, False]


async def test_end_of_a_wait_is_new_work(hosted):
    seen, errors = [], [ConnectionError()]

    async def respond(turn):
        await model(turn)
        if errors:
            raise errors.pop()
        seen.append(is_replaying())
        with pytest.raises(TimeoutError):
            await wait_for_signal("never", timeout_s=0)
        seen.append(is_replaying())
        return ""

    await as_job(await hosted(respond), "Go", retry=RETRY)
    assert seen == [True, False]


async def test_agent_that_a_replay_calls_and_a_task_that_it_leaves_are_not_replaying(hosted, there):
    seen, errors, has_ended, tasks = [], [ConnectionError()], asyncio.Event(), []

    async def later():
        await has_ended.wait()
        return is_replaying()

    async def respond(turn):
        if turn.identity.conversation == "ann":
            await model(turn)
            if errors:
                raise errors.pop()
            tasks.append(asyncio.create_task(later()))
            await Conversation(there, "plain", "bob").send("Hello")
        seen.append((turn.identity.conversation, is_replaying()))
        return ""

    await as_job(await hosted(respond), "Go", retry=RETRY)
    has_ended.set()
    assert (seen, await tasks[0]) == ([("bob", False), ("ann", True)], False)


async def test_replay_that_keeps_a_turn_is_replaying_from_its_options_to_its_end(hosted):
    seen = []

    async def respond(turn):
        await model(turn)
        await ask("Sure?")
        seen.append(is_replaying())
        await turn.step("pay", lambda: asyncio.sleep(0))
        seen.append(is_replaying())
        raise ConnectionError

    def options(turn):
        seen.append(is_replaying())
        return {}

    chat = await hosted(respond, adapter=KeepingAdapter, options=options)
    [request] = (await chat.send("Go")).requests
    with pytest.raises(ConnectionError):
        await as_job(chat, answers={request.id: "yes"}, retry=Retry(attempts=1))
    assert seen == [False, True, False, False]
    seen.clear()

    assert await chat.dismiss(keep=True)
    assert seen == [True, True, True]
