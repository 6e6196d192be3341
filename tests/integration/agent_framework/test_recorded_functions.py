"""Agent Framework in recorded functions. ``tests/differential`` has the patterns of its manual."""

import asyncio
from typing import Any

import pytest

pytest.importorskip("agent_framework")

from agent_framework import (
    Executor,
    FunctionExecutor,
    Message,
    WorkflowBuilder,
    WorkflowContext,
    handler,
    response_handler,
)
from agent_framework.orchestrations import ConcurrentBuilder, SequentialBuilder

from tests.differential.probe import Probe
from tests.differential.test_agent_framework import action, agent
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
from zmqagents import JobCancelledError, wait_for_signal
from zmqagents.conversations import Conversation, FunctionAdapter, TextDelta, ask, current_turn, host, recorded

pytestmark = pytest.mark.integration


@pytest.fixture
async def probe():
    return Probe()


@pytest.fixture
def slow():
    return SlowTool()


async def alone(shop, text="Tea"):
    return (await shop.run(text)).text


async def streamed(shop, text="Tea"):
    return "".join([update.text async for update in shop.run(text, stream=True)])


async def sequential(shop, text="Tea"):
    return (await SequentialBuilder(participants=[shop]).build().run(text)).get_outputs()[-1].text


async def concurrent(shop, text="Tea"):
    workflow = ConcurrentBuilder(participants=[shop, agent("other", Probe(), "")]).build()
    return [event.data async for event in workflow.run(text, stream=True) if event.type == "output"][-1].text


runs = pytest.mark.parametrize("run", [streamed, *soaks(alone, sequential, concurrent)])


def shop(probe, *replies, tools=()):
    return agent("shop", probe, {"pay": {}}, *replies, tools=[action(probe, "pay"), *tools])


def digger(probe, slow):
    return shop(probe, {"dig": {}}, "Done", tools=[slow.dig])


@runs
async def test_retry_asks_only_the_model_that_has_failed(runtime, probe, run):
    reply = outage("Paid")
    job = await submitted(runtime, lambda: recorded("order", run, shop(probe, reply)))
    assert (await outcome_of(job), names_of(probe)) == (("Paid", []), ["shop", "pay", "shop", "shop"])


@runs
@pytest.mark.parametrize("is_one_function", [False, True])
async def test_concurrent_runs_get_their_own_results(runtime, probe, run, is_one_function):
    def order(item):
        return run(shop(probe, lambda prompt: prompt[0]), item)

    async def order_all():
        items = "cba" if probe.calls else "abc"
        orders = [order(item) if is_one_function else recorded("order", order, item) for item in items]
        return dict(zip(items, await asyncio.gather(*orders), strict=True))

    result, warnings = await replayed(runtime, lambda: recorded("all", order_all) if is_one_function else order_all())
    assert (result, warnings, len(probe.calls)) == ({item: f"user: {item}" for item in "abc"}, [], 9)


async def test_concurrent_runs_of_sessions_that_differ_only_in_the_middle_get_their_own_results(runtime, probe):
    async def order(item):
        clerk = agent("clerk", probe, lambda prompt: prompt[1])
        return (await clerk.run(["Hello", item, "Go on"])).text

    async def order_all():
        items = "ba" if probe.calls else "ab"
        return dict(zip(items, await asyncio.gather(*map(order, items)), strict=True))

    assert await replayed(runtime, lambda: recorded("all", order_all)) == ({"a": "user: a", "b": "user: b"}, [])


async def test_concurrent_workflows_get_the_results_of_their_own_executors(runtime, probe):
    async def pay(item: str, context: WorkflowContext[Any, str]) -> None:
        await probe.tool("pay", item=item)
        await context.yield_output(item)

    async def order(item):
        workflow = WorkflowBuilder(start_executor=(only := FunctionExecutor(pay)), output_from=[only]).build()
        return (await workflow.run(item)).get_outputs()[-1]

    async def order_all():
        items = "ba" if probe.calls else "ab"
        return dict(zip(items, await asyncio.gather(*map(order, items)), strict=True))

    assert await replayed(runtime, lambda: recorded("all", order_all)) == ({"a": "a", "b": "b"}, [])
    assert len(probe.calls) == 2


async def test_session_that_survives_an_attempt_gets_a_warning(runtime, probe):
    clerk = shop(probe, "Paid")
    session = clerk.create_session()

    async def handle():
        return (await recorded("order", clerk.run, "Tea", session=session)).text

    _, (warning, *_) = await replayed(runtime, handle)
    assert "has 5 messages in the replay instead of 1" in warning


async def test_synchronous_tool_has_an_idempotency_key(runtime, probe):
    def key() -> str:
        return current_turn().idempotency_key

    async def order():
        return current_turn().idempotency_key in await alone(agent("shop", probe, {"key": {}}, tools=[key]))

    assert await replayed(runtime, lambda: recorded("order", order)) == (True, [])


# -- interruptions -----------------------------------------------------------------------------------------------------


@runs
async def test_run_that_has_timed_out_times_out_in_the_replay(runtime, probe, slow, run):
    async def handle():
        try:
            return await slow.timing_out(recorded("dig", run, digger(probe, slow)))
        except TimeoutError:
            slow.release.set()
            return await recorded("fallback", alone, agent("spare", probe, "Too late"))

    assert await replayed(runtime, handle) == ("Too late", [])
    assert (names_of(probe), slow.finished) == (["shop", "pay", "shop", "spare"], 0)


@runs
async def test_cancelled_job_stops_its_tool(runtime, probe, slow, run):
    job = await submitted(runtime, lambda: recorded("dig", run, digger(probe, slow)))
    await eventually(lambda: slow.running)
    await job.cancel()
    with pytest.raises(JobCancelledError):
        await within(job.result())
    await eventually(lambda: not slow.running)


@runs
async def test_job_is_suspended_within_a_run(runtime, probe, slow, run):
    async def wait():
        if not slow.finished:
            await eventually(lambda: slow.running)
            asyncio.get_running_loop().call_later(0.3, slow.release.set)
        await wait_for_signal("go")

    async def handle():
        return (await asyncio.gather(recorded("dig", run, digger(probe, slow)), wait()))[0]

    await signal_when_suspended(job := await submitted(runtime, handle))
    assert (await outcome_of(job), slow.begun) == (("Done", []), 1)
    assert names_of(probe) == ["shop", "pay", "shop", "shop"]


# -- approvals ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_approved", [True, False])
async def test_tool_that_needs_approval_runs_once_after_a_signal(runtime, probe, is_approved):
    async def handle():
        refund = action(probe, "refund", approval_mode="always_require")
        clerk = shop(probe, {"refund": {"item": "a"}}, {"refund": {"item": "b"}}, "Done", tools=[refund])
        session = clerk.create_session()
        response = await recorded("ask", clerk.run, "Refund 7", session=session)
        while requests := response.user_input_requests:
            answers = [one.to_function_approval_response(await wait_for_signal("approval")) for one in requests]
            response = await recorded("continue", clerk.run, Message("user", answers), session=session)
        await wait_for_signal("go")
        return response.text

    job = await submitted(runtime, handle)
    for name in ("approval", "approval", "go"):
        await signal_when_suspended(job, name, is_approved)
    assert await outcome_of(job) == ("Done", [])
    assert names_of(probe) == ["shop", "pay", "shop", *(["refund", "shop"] if is_approved else ["shop"]) * 2]


async def test_workflow_that_requests_information_continues_after_a_signal(runtime, probe):
    class Gate(Executor):
        @handler
        async def ask(self, trip: str, context: WorkflowContext) -> None:
            await probe.tool("reserve")
            await context.request_info(trip, str)

        @response_handler
        async def book(self, trip: str, answer: str, context: WorkflowContext[Any, str]) -> None:
            await probe.tool("book")
            await context.yield_output(f"{trip}: {answer}")

    async def handle():
        workflow = WorkflowBuilder(start_executor=(gate := Gate("gate")), output_from=[gate]).build()
        result = await recorded("ask", workflow.run, "Rome")
        answers = {one.request_id: await wait_for_signal("answer") for one in result.get_request_info_events()}
        result = await recorded("continue", workflow.run, responses=answers)
        await wait_for_signal("go")
        return result.get_outputs()[-1]

    job = await submitted(runtime, handle)
    for name in ("answer", "go"):
        await signal_when_suspended(job, name, "yes")
    assert (await outcome_of(job), names_of(probe)) == (("Rome: yes", []), ["reserve", "book"])


async def approval_request(probe, *, stream):
    clerk = agent("clerk", probe, {"refund": {}}, tools=[action(probe, "refund", approval_mode="always_require")])
    run = clerk.run("Refund", session=clerk.create_session(), stream=stream)
    return (await (run.get_final_response() if stream else run)).user_input_requests[0].id


async def workflow_request(probe, *, stream):
    workflow = SequentialBuilder(participants=[agent("clerk", probe)]).with_request_info().build()
    run = workflow.run("Refund", stream=stream)
    return (await (run.get_final_response() if stream else run)).get_request_info_events()[0].request_id


@pytest.mark.parametrize("request_id", [approval_request, workflow_request])
@pytest.mark.parametrize("stream", [False, True])
async def test_request_has_the_same_id_in_a_replay(runtime, probe, request_id, stream):
    assert (await replayed(runtime, lambda: recorded("ask", request_id, probe, stream=stream)))[1] == []


# -- hosted functions --------------------------------------------------------------------------------------------------


@runs
@pytest.mark.parametrize("is_submitted", [True, *soaks(False)])
async def test_hosted_function_asks_in_a_tool_and_between_runs(runtime, probe, run, is_submitted):
    async def refund() -> str:
        return str(await ask("Refund?") and await probe.tool("refund"))

    async def order(text):
        await run(shop(probe, {"refund": {}}, "Done", tools=[refund]), text)
        return await run(agent("writer", probe), await ask("Title?"))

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


@runs
async def test_stop_ends_the_run_of_a_hosted_function(runtime, probe, slow, run):
    await host(runtime, lambda text: run(digger(probe, slow)), name="dig", adapter=FunctionAdapter)
    chat = Conversation(runtime, "dig", "ann")
    turn = await chat.submit("Dig")
    await eventually(lambda: slow.running)
    await within(turn.cancel(keep=True))
    await eventually(lambda: not slow.running)
    slow.release.set()
    assert ((await within(chat.send("Again"))).text, slow.finished) == ("Done", 1)
