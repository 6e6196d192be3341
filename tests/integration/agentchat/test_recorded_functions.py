"""AgentChat's agents and teams in recorded functions. ``tests/differential`` has the patterns of its manual."""

import asyncio

import pytest
from autogen_agentchat.agents import UserProxyAgent
from autogen_agentchat.conditions import (
    ExternalTermination,
    HandoffTermination,
    TextMentionTermination,
    TimeoutTermination,
)
from autogen_agentchat.messages import HandoffMessage, TextMessage
from autogen_agentchat.teams import RoundRobinGroupChat, Swarm
from autogen_agentchat.tools import AgentTool, TeamTool
from autogen_agentchat.ui import Console
from autogen_core import AgentId, CancellationToken, MessageContext, RoutedAgent, SingleThreadedAgentRuntime, rpc
from autogen_core.model_context import UnboundedChatCompletionContext

from tests.differential.probe import Probe
from tests.differential.test_agentchat import assistant, tool
from tests.integration.conversations.functions.clerks import outcome_of, submitted
from tests.integration.conversations.functions.replays import (
    SlowTool,
    names_of,
    outage,
    replayed,
    signal_when_suspended,
    soaks,
)
from tests.support.clusters import eventually, within
from tests.support.timeouts import NEVER_S
from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents import JobCancelledError, Retry, concurrency, wait_for_signal
from zmqagents.conversations import Conversation, FunctionAdapter, TextDelta, ask, host, recorded

pytestmark = pytest.mark.integration

RETRY = Retry(attempts=2, on=ConnectionError, backoff_s=0.01)


@pytest.fixture
async def probe():
    return Probe()


def alone(agent):
    return agent


def in_team(agent):
    return RoundRobinGroupChat([agent], max_turns=1)


def in_tool(agent):
    return assistant("boss", Probe(), {agent.name: {"task": "Do it"}}, tools=[AgentTool(agent)])


runners = pytest.mark.parametrize("runner_of", [in_team, *soaks(alone, in_tool)])


def shop(probe, *replies, tools=()):
    return assistant("shop", probe, {"pay": {}}, *replies, tools=[tool(probe, "pay"), *tools])


async def last_text(runner, task="Tea", **options):
    return (await runner.run(task=task, **options)).messages[-1].to_text()


# -- in a RoutedAgent --------------------------------------------------------------------------------------------------


class Desk(RoutedAgent):
    def __init__(self, delegate):
        super().__init__("Delegates")
        self.delegate = delegate

    @rpc
    async def on_task(self, message: str, ctx: MessageContext) -> str:
        task = [TextMessage(content=message, source="user")]
        response = await recorded("reply", self.delegate.on_messages, task, ctx.cancellation_token)
        if message == "Wait":
            await wait_for_signal("go")
        return response.chat_message.to_text()


@concurrency(per_agent=1)
class PersistedDesk(Desk):
    async def save_state(self):
        return await self.delegate.save_state()

    async def load_state(self, state):
        await self.delegate.load_state(state)


async def test_agent_whose_memory_survives_an_attempt_gets_a_warning(runtime, probe):
    await Desk.register(runtime, "desk", lambda: Desk(shop(probe, outage("Paid"))))
    _, (warning, *_) = await outcome_of(await runtime.submit("Tea", AgentId("desk", "a"), retry=RETRY))
    assert "'reply: model shop' has 4 messages in the replay instead of 1" in warning
    assert names_of(probe).count("pay") == 1


async def test_persisted_agent_has_each_message_once_after_a_retry_and_a_wait(runtime, probe):
    reply, desk = outage("Paid"), AgentId("desk", "a")
    await PersistedDesk.register(runtime, "desk", lambda: PersistedDesk(shop(probe, reply)))
    assert await outcome_of(await runtime.submit("Tea", desk, retry=RETRY)) == ("Paid", [])
    await signal_when_suspended(job := await runtime.submit("Wait", desk))
    assert await outcome_of(job) == ("Paid", [])
    messages = (await runtime.agent_save_state(desk))["llm_context"]["messages"]
    assert [one["content"] for one in messages if isinstance(one["content"], str)] == ["Tea", "Paid", "Wait", "Paid"]
    assert names_of(probe) == ["shop", "pay", "shop", "shop", "shop", "pay", "shop"]


async def test_persisted_team_continues_after_a_member_has_failed(runtime, probe):
    class TeamDesk(PersistedDesk):
        @rpc
        async def on_task(self, message: str, ctx: MessageContext) -> str:
            return await recorded("reply", last_text, self.delegate)

    def new_desk():
        return TeamDesk(RoundRobinGroupChat([shop(probe, reply), assistant("critic", probe, "Fine")], max_turns=2))

    reply = outage("Paid")
    await TeamDesk.register(runtime, "desk", new_desk)
    assert await outcome_of(await runtime.submit("Tea", AgentId("desk", "a"), retry=RETRY)) == ("Fine", [])
    assert names_of(probe) == ["shop", "pay", "shop", "shop", "critic"]


@pytest.mark.parametrize("runner_of", [alone, in_team])
async def test_model_error_is_retried_by_its_class(runtime, probe, runner_of):
    reply = outage("Paid")

    class Caller(RoutedAgent):
        @rpc
        async def on_task(self, message: str, ctx: MessageContext) -> str:
            runner = runner_of(shop(probe, reply))
            return await recorded("order", last_text, runner, cancellation_token=ctx.cancellation_token)

    await Caller.register(runtime, "caller", lambda: Caller("Orders"))
    assert await outcome_of(await runtime.submit("", AgentId("caller", "a"), retry=RETRY)) == ("Paid", [])
    assert names_of(probe) == ["shop", "pay", "shop", "shop"]


# -- replays -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_stream_an_argument", [False, *soaks(True)])
async def test_console_reads_the_stream_of_a_team(runtime, probe, is_stream_an_argument):
    async def show(team):
        return await Console(team.run_stream(task="Tea"))

    async def handle():
        team = in_team(shop(probe, "Paid"))
        call = (Console, team.run_stream(task="Tea")) if is_stream_an_argument else (show, team)
        return [message.to_text() for message in (await recorded("show", *call)).messages]

    texts, warnings = await replayed(runtime, handle)
    assert (texts[-1], warnings, names_of(probe)) == ("Paid", [], ["shop", "pay", "shop"])


@pytest.mark.parametrize("runner_of", [alone, *soaks(in_team)])
@pytest.mark.parametrize("is_one_function", [False, True])
async def test_concurrent_runs_get_their_own_results(runtime, probe, runner_of, is_one_function):
    def order(item):
        return last_text(runner_of(shop(probe, lambda prompt: prompt[0])), item)

    async def order_all():
        items = "cba" if probe.calls else "abc"
        runs = [order(item) if is_one_function else recorded("order", order, item) for item in items]
        return dict(zip(items, await asyncio.gather(*runs), strict=True))

    result, warnings = await replayed(runtime, lambda: recorded("all", order_all) if is_one_function else order_all())
    assert (result, warnings, len(probe.calls)) == ({item: f"user: {item}" for item in "abc"}, [], 9)


async def test_concurrent_runs_of_one_task_continue_their_own_answers(runtime, probe):
    async def order_all():
        numbers = iter(range(2))
        turns = [asyncio.Event(), asyncio.Event()]
        turns[first := bool(probe.calls)].set()

        class Waiting(UnboundedChatCompletionContext):
            async def add_message(self, message):
                if message.type == "FunctionExecutionResultMessage":
                    await turns[int(message.content[0].content.split()[1])].wait()
                    asyncio.get_running_loop().call_soon(turns[not first].set)
                await super().add_message(message)

        replies = lambda _: {"pay": {"item": str(next(numbers))}}, lambda prompt: prompt[-1]
        agents = [assistant("shop", probe, *replies, tools=[tool(probe, "pay")], model_context=Waiting()) for _ in "ab"]
        return await asyncio.gather(*map(last_text, agents))

    assert (await replayed(runtime, lambda: recorded("all", order_all)))[1] == []


def as_function(clerk):
    async def delegate(task: str) -> str:
        return await last_text(clerk, task)

    return delegate


def as_team_tool(clerk):
    return TeamTool(in_team(clerk), "delegate", "Delegates")


@pytest.mark.parametrize("tool_of", [AgentTool, as_team_tool, as_function])
async def test_agent_in_a_replayed_tool_remembers_its_calls(runtime, probe, tool_of):
    third = outage({"delegate": {"task": "three"}})

    def handle():
        replies = {"delegate": {"task": "one"}}, {"delegate": {"task": "two"}}, third
        boss = assistant("boss", Probe(), *replies, tools=[tool_of(assistant("delegate", probe, "ok"))])
        return recorded("lead", last_text, boss)

    assert (await outcome_of(await submitted(runtime, handle)))[1] == []
    assert [call.input.count("user: ") for call in probe.calls] == [1, 2, 3]


async def test_agent_in_a_replayed_tool_keeps_a_memory_that_has_survived_and_gets_a_warning(runtime, probe):
    clerk = assistant("clerk", probe, "ok")

    async def handle():
        await recorded("lead", last_text, in_tool(clerk))
        await clerk.run(task="Another job's")

    _, (warning,) = await replayed(runtime, handle)
    assert "'clerk'" in warning
    assert "create the agent in the handler" in warning
    assert probe.calls[-1].input.count("user: ") == 3


async def test_team_with_a_runtime_of_its_own_gets_a_warning(runtime, probe):
    async def discuss():
        await last_text(assistant("planner", probe))
        await last_text(RoundRobinGroupChat([assistant("poet", probe)], max_turns=1, runtime=own))

    (own := SingleThreadedAgentRuntime()).start()
    _, (warning,) = await replayed(runtime, lambda: recorded("discuss", discuss))
    await own.stop_when_idle()
    assert "which was given a runtime" in warning


# -- interruptions -----------------------------------------------------------------------------------------------------


@pytest.fixture
def slow():
    return SlowTool()


def digger(probe, slow):
    return shop(probe, {"dig": {}}, "Done", tools=[slow.dig])


@runners
@pytest.mark.parametrize("is_inside", [False, *soaks(True)])
async def test_run_that_has_timed_out_times_out_in_the_replay(runtime, probe, slow, runner_of, is_inside):
    async def hurry(run):
        try:
            return await slow.timing_out(run)
        except TimeoutError:
            slow.release.set()
            return await recorded("fallback", last_text, assistant("spare", probe, "Too late"))

    def handle():
        runner = runner_of(digger(probe, slow))
        if is_inside:
            return recorded("dig", lambda: hurry(last_text(runner)))
        return hurry(recorded("dig", last_text, runner))

    assert await replayed(runtime, handle) == ("Too late", [])
    assert (names_of(probe), slow.finished) == (["shop", "pay", "shop", "spare"], 0)


@pytest.mark.parametrize("is_reset", [True, *soaks(False)])
async def test_team_runs_again_after_a_timeout(runtime, probe, slow, is_reset):
    async def handle():
        clerk = assistant("clerk", probe, lambda prompt: {"dig": {}} if "Dig" in prompt[-1] else "ok", tools=[slow.dig])
        team = RoundRobinGroupChat([clerk, assistant("critic", probe, "fine")], max_turns=2)
        with pytest.raises(TimeoutError):
            await slow.timing_out(recorded("dig", team.run, task="Dig"))
        if is_reset:
            await team.reset()
        return sorted(message.to_text() for message in (await recorded("rest", team.run, task="Rest")).messages)

    assert await replayed(runtime, handle) == (["Rest", "fine", "ok"], [])


@pytest.mark.parametrize("runner_of", [alone, in_team])
async def test_tool_may_cancel_the_token_of_its_run(runtime, probe, runner_of):
    async def halt(cancellation_token: CancellationToken) -> str:
        cancellation_token.cancel()
        return "halted"

    async def handle():
        token, runner = CancellationToken(), runner_of(shop(probe, {"halt": {}}, tools=[halt]))
        await asyncio.wait([run := asyncio.ensure_future(last_text(runner, cancellation_token=token))])
        return run.cancelled(), token.is_cancelled()

    assert await outcome_of(await submitted(runtime, lambda: recorded("halt", handle))) == ("(True, True)", [])


@runners
async def test_run_ends_with_its_token(runtime, probe, slow, runner_of):
    async def handle():
        token = CancellationToken()
        run = asyncio.ensure_future(last_text(runner_of(digger(probe, slow)), cancellation_token=token))
        await eventually(lambda: slow.running)
        token.cancel()
        await asyncio.wait([run])
        return run.cancelled(), slow.running

    assert await outcome_of(await submitted(runtime, lambda: recorded("dig", handle))) == ("(True, 0)", [])


@runners
async def test_cancelled_job_stops_its_tool(runtime, probe, slow, runner_of):
    job = await submitted(runtime, lambda: recorded("dig", last_text, runner_of(digger(probe, slow))))
    await eventually(lambda: slow.running)
    await job.cancel()
    with pytest.raises(JobCancelledError):
        await within(job.result())
    await eventually(lambda: not slow.running)


@runners
@pytest.mark.parametrize("drain_timeout_s", [0.1, *soaks(NEVER_S)])
async def test_job_moves_to_another_host_within_a_run(cluster, probe, slow, runner_of, drain_timeout_s):
    class Caller(RoutedAgent):
        @rpc
        async def on_task(self, message: str, ctx: MessageContext) -> str:
            runner = runner_of(digger(probe, slow))
            return await recorded("dig", last_text, runner, cancellation_token=ctx.cancellation_token)

    async def new_host():
        runtime = await cluster.host(state=MemoryRecordStore(data), drain_timeout_s=drain_timeout_s)
        await Caller.register(runtime, "caller", lambda: Caller("Digs"))
        return runtime

    data, desk = RecordData(), AgentId("caller", "a")
    first = await new_host()
    await first.submit("", desk, job_id="dig")
    await eventually(lambda: slow.running)
    if drain_timeout_s == NEVER_S:
        asyncio.get_running_loop().call_later(0.1, slow.release.set)
    await within(first.stop())
    assert not slow.running
    slow.release.set()
    result, warnings = await outcome_of((await new_host()).job(desk, "dig"))
    assert (result[-4:], warnings, slow.finished) == ("Done", [], 1)
    assert names_of(probe) == ["shop", "pay", "shop", "shop"]


@runners
async def test_job_is_suspended_within_a_run(runtime, probe, slow, runner_of):
    async def wait():
        if not slow.finished:
            await eventually(lambda: slow.running)
            asyncio.get_running_loop().call_later(0.3, slow.release.set)
        await wait_for_signal("go")

    async def handle():
        return (await asyncio.gather(recorded("dig", last_text, runner_of(digger(probe, slow))), wait()))[0]

    await signal_when_suspended(job := await submitted(runtime, handle))
    result, warnings = await outcome_of(job)
    assert (result[-4:], warnings, slow.begun) == ("Done", [], 1)
    assert names_of(probe) == ["shop", "pay", "shop", "shop"]


# -- approvals ---------------------------------------------------------------------------------------------------------


async def test_swarm_that_hands_off_to_the_user_continues_after_a_signal(runtime, probe):
    def pay_if_approved(prompt):
        return {"pay": {}} if prompt[-1] == "user: yes" else {"transfer_to_user": {}}

    async def handle():
        clerk = assistant("clerk", probe, pay_if_approved, "DONE", handoffs=["user"], tools=[tool(probe, "pay")])
        team = Swarm([clerk], termination_condition=HandoffTermination("user") | TextMentionTermination("DONE"))
        result = await recorded("ask", team.run, task="Refund 7")
        while isinstance(last := result.messages[-1], HandoffMessage):
            answer = HandoffMessage(source="user", target=last.source, content=await wait_for_signal("answer"))
            result = await recorded("continue", team.run, task=answer)
        await wait_for_signal("go")
        return last.to_text()

    job = await submitted(runtime, handle)
    for name, value in [("answer", "why?"), ("answer", "yes"), ("go", True)]:
        await signal_when_suspended(job, name, value)
    assert await outcome_of(job) == ("DONE", [])
    assert names_of(probe) == ["clerk", "clerk", "clerk", "pay", "clerk"]


async def test_user_proxy_in_a_team_waits_for_a_signal(runtime, probe):
    async def read_input(prompt, token):
        return await wait_for_signal("answer")

    def handle():
        members = [shop(probe, "Paid"), UserProxyAgent("user", input_func=read_input)]
        team = RoundRobinGroupChat(members, termination_condition=TextMentionTermination("APPROVE"))
        return recorded("order", last_text, team)

    job = await submitted(runtime, handle)
    for answer in ("Again", "APPROVE"):
        await signal_when_suspended(job, "answer", answer)
    assert await outcome_of(job) == ("APPROVE", [])
    assert names_of(probe) == ["shop", "pay", "shop"] * 2


# -- hosted functions --------------------------------------------------------------------------------------------------


@runners
@pytest.mark.parametrize("is_submitted", [True, *soaks(False)])
async def test_hosted_function_asks_in_a_tool_and_between_runs(runtime, probe, runner_of, is_submitted):
    async def refund() -> str:
        return str(await ask("Refund?") and await probe.tool("refund"))

    async def order(text):
        await last_text(runner_of(shop(probe, {"refund": {}}, "Done", tools=[refund])), text)
        return await last_text(assistant("writer", probe), await ask("Title?"))

    async def take(**given):
        if is_submitted:
            turn = await chat.submit(**given)
            return [part.message async for part in turn.parts()], await turn.result()
        *parts, response = [part async for part in chat.stream(**given)]
        return parts, response

    await host(runtime, order, adapter=FunctionAdapter)
    chat = Conversation(runtime, "order", "ann")
    parts, response = await within(take(text="Tea"))
    for answer in ("yes", "Receipt"):
        assert parts == []
        parts, response = await within(take(answers={response.requests[0].id: answer}))
    assert parts == [TextDelta("writer saw user: Receipt")]
    assert names_of(probe) == ["shop", "pay", "shop", "refund", "shop", "writer"]


@runners
async def test_stop_ends_the_run_of_a_hosted_function(runtime, probe, slow, runner_of):
    await host(runtime, lambda text: last_text(runner_of(digger(probe, slow))), name="dig", adapter=FunctionAdapter)
    chat = Conversation(runtime, "dig", "ann")
    turn = await chat.submit("Dig")
    await eventually(lambda: slow.running)
    await within(turn.cancel(keep=True))
    await eventually(lambda: not slow.running)
    slow.release.set()
    assert (await within(chat.send("Again"))).text.endswith("Done")
    assert slow.finished == 1


@pytest.mark.parametrize("is_timeout", [True, False])
async def test_team_that_time_or_other_code_has_stopped_ends_there_in_a_replay(runtime, probe, is_timeout):
    stop = TimeoutTermination(NEVER_S) if is_timeout else ExternalTermination()

    def speak_and_stop(_prompt):
        vars(stop).update({"_start_time": -NEVER_S} if is_timeout else {"_setted": True})
        return "Enough"

    async def discuss():
        members = [assistant("first", probe, "Tea"), assistant("second", probe, speak_and_stop)]
        team = RoundRobinGroupChat(members, termination_condition=stop | TextMentionTermination("Never"), max_turns=5)
        result = await recorded("discuss", team.run, task="Go")
        return [message.to_text() for message in result.messages], result.stop_reason

    (texts, _), warnings = await replayed(runtime, discuss)
    assert (texts, warnings, names_of(probe)) == (["Go", "Tea", "Enough"], [], ["first", "second"])
