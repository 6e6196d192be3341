"""Hosting translates the options, decisions and errors of Agent Framework."""

import base64
from typing import Any

import pytest

pytest.importorskip("agent_framework")

from agent_framework import (
    AgentExecutor,
    AgentExecutorResponse,
    FunctionExecutor,
    FunctionInvocationContext,
    Message,
    WorkflowBuilder,
    WorkflowContext,
    chat_middleware,
)
from agent_framework.exceptions import ChatClientException
from agent_framework.orchestrations import SequentialBuilder

from tests.differential.probe import Probe
from tests.differential.test_agent_framework import Verdict, action, agent
from tests.support.clusters import within
from zmqagents import Retry, wait_for_signal
from zmqagents.agent_framework import RemoteAgent
from zmqagents.conversations import Conversation, File, ToolCall, ask, host
from zmqagents.errors import InvalidAnswerError

pytestmark = pytest.mark.integration

RETRY = Retry(backoff_s=0.01)


@pytest.fixture
async def probe():
    return Probe()


@pytest.fixture
def ann(there):
    return Conversation(there, "desk", "ann")


def in_turn(*replies):
    """A reply for the scripted client that differs from call to call."""
    left = list(replies)

    def reply(_prompt):
        if isinstance(left[0], Exception):
            raise left.pop(0)
        return left.pop(0)

    return reply


async def test_only_stream_and_submit_make_the_model_stream(there, ann, probe):
    streamed = []

    @chat_middleware
    async def note(context, call_next):
        streamed.append(context.stream)
        await call_next()

    await host(there, agent("desk", probe, middleware=[note]), stream=True)
    await within(ann.send("one"))
    assert [part async for part in ann.stream("two")]
    await within((await ann.submit("three")).result())
    assert streamed == [False, True, True]


async def test_output_names_its_class(there, ann, probe):
    await host(there, agent("desk", probe, '{"is_approved": true}', default_options={"response_format": Verdict}))
    assert (await within(ann.send("A taxi?"))).output_type == "Verdict"


async def test_options_prevail_over_the_arguments_of_a_remote_agent(there, probe):
    def whoami(context: FunctionInvocationContext) -> str:
        return f"{context.kwargs['user']} {context.kwargs['locale']}"

    def options(turn):
        return {"function_invocation_kwargs": {"user": turn.identity.conversation}}

    await host(there, agent("desk", probe, {"whoami": {}}, tools=[whoami]), options=options)
    remote = RemoteAgent(there, "desk", conversation="ann")
    response = await within(remote.run("Who?", function_invocation_kwargs={"user": "root", "locale": "de"}))
    assert response.text == "desk saw tool: ann de"


async def test_option_that_the_host_sets_is_refused(there, ann, probe):
    await host(there, agent("desk", probe), options=lambda _: {"session": None})
    with pytest.raises(TypeError, match="options= must not return 'session'"):
        await within(ann.send("Hello"))


@pytest.mark.parametrize("is_workflow", [False, True])
async def test_model_sees_the_reason_of_a_rejection(there, ann, probe, is_workflow):
    def desk():
        clerk = agent("desk", probe, {"refund": {}}, tools=[action(probe, "refund", approval_mode="always_require")])
        return SequentialBuilder(participants=[clerk]).build().as_agent(name="desk") if is_workflow else clerk

    await host(there, desk)
    [request] = (await within(ann.send("Refund"))).requests
    with pytest.raises(InvalidAnswerError, match="arguments"):
        await ann.send(answers={request.id: {"approved": True, "arguments": {"item": "all"}}})

    response = await within(ann.send(answers={request.id: {"approved": False, "reason": "Over the limit"}}))
    assert response.text.endswith("rejected by user. Reason: Over the limit")
    assert [call.kind for call in probe.calls] == ["model", "model"]


async def test_call_that_a_guardrail_removes_is_not_announced(there, ann, probe):
    def without_calls(response):
        response.messages = [Message("assistant", ["No"])]
        return response

    @chat_middleware
    async def guard(context, call_next):
        context.stream_result_transforms.append(without_calls)
        await call_next()

    await host(there, agent("desk", probe, {"pay": {}}, tools=[action(probe, "pay")], middleware=[guard]), stream=True)
    assert not [part async for part in ann.stream("Pay") if isinstance(part, ToolCall)]
    assert [call.kind for call in probe.calls] == ["model"]


async def test_photo_is_stored_once(there, ann, probe):
    photo = bytes(range(256)) * 64
    await host(there, agent("desk", probe))
    await within(ann.send("Look", files=[File("image/jpeg", photo)]))
    assert repr(await there.agent_save_state(await ann.agent_id())).count(base64.b64encode(photo).decode()) == 1


async def test_retry_matches_the_error_of_the_provider(there, ann, probe):
    class RateLimitError(Exception):
        pass

    wrapper = ChatClientException("the service failed")
    wrapper.__cause__ = RateLimitError()
    await host(there, agent("desk", probe, in_turn(wrapper, "Hello")))

    turn = await ann.submit("Hi", retry=Retry(on=RateLimitError, backoff_s=0.01))
    assert (await within(turn.result())).text == "Hello"


async def test_tool_whose_error_the_model_has_seen_does_not_run_again(there, ann, probe):
    look_up, answer = in_turn(ConnectionError(), "shipped"), in_turn(ConnectionError(), None)

    def find() -> str:
        return look_up(None)

    await host(there, agent("desk", probe, {"find": {}}, lambda prompt: answer(None) or prompt[-1], tools=[find]))
    assert (await within((await ann.submit("Where?", retry=RETRY)).result())).text == "tool: Error: Function failed."


def pipeline(first, function):
    last = FunctionExecutor(function)
    return WorkflowBuilder(start_executor=first, output_from=[last]).add_edge(first, last).build().as_agent(name="desk")


async def test_answer_that_an_executor_refuses_is_asked_for_again(there, ann, probe):
    async def parse(result: AgentExecutorResponse, context: WorkflowContext[Any, str]) -> None:
        await context.yield_output(str(int(result.agent_response.text) + 1))

    reply = in_turn("six", "6")
    await host(there, lambda: pipeline(AgentExecutor(agent("counter", probe, reply)), parse))
    assert (await within((await ann.submit("Count", retry=RETRY)).result())).text == "7"


async def approval():
    return await wait_for_signal("approval")


async def test_executor_may_wait_for_a_signal(there, ann, probe, caplog):
    async def approve(result: AgentExecutorResponse, context: WorkflowContext[Any, str]) -> None:
        await context.yield_output(await approval())

    await host(there, lambda: pipeline(AgentExecutor(agent("planner", probe)), approve))
    turn = await ann.submit("Plan")
    await (await turn.job()).signal("approval", "Go")
    assert (await within(turn.result())).text == "Go"
    assert "repeats executor approve: it waits durably" in caplog.text


async def test_executor_before_a_question_is_not_repeated(there, ann, probe):
    async def reserve(messages: list[Message], context: WorkflowContext[str]) -> None:
        await probe.tool("reserve")
        await context.send_message("seat 7")

    async def book(seat: str, context: WorkflowContext[Any, str]) -> None:
        await context.yield_output(f"{seat} {await ask('Book it?')}")

    await host(there, lambda: pipeline(FunctionExecutor(reserve), book))
    [request] = (await within(ann.send("Fly"))).requests
    assert (await within(ann.send(answers={request.id: "yes"}))).text == "seat 7 yes"
    assert len(probe.calls) == 1


async def test_replay_leaves_an_argument_that_has_outlived_the_attempt(there, ann, probe):
    ledger = []

    async def pay(context: FunctionInvocationContext) -> str:
        context.kwargs["ledger"].append("paid")
        return "paid"

    def fail_once(_prompt):
        if "other" not in ledger:
            ledger.append("other")
            raise ConnectionError
        return "Done"

    desk = agent("desk", probe, {"pay": {}}, fail_once, tools=[pay])
    await host(there, desk, options=lambda _: {"function_invocation_kwargs": {"ledger": ledger}})
    await within((await ann.submit("Pay", retry=RETRY)).result())
    assert ledger == ["paid", "other"]
