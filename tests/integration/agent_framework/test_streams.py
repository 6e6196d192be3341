"""Readers get each answer once, after the middleware has seen it."""

import pytest

pytest.importorskip("agent_framework_orchestrations")

from agent_framework import (
    AgentResponse,
    AgentResponseUpdate,
    BaseAgent,
    Content,
    FunctionExecutor,
    Message,
    ResponseStream,
    WorkflowBuilder,
    WorkflowContext,
    function_middleware,
)
from agent_framework.orchestrations import SequentialBuilder

from tests.differential.probe import Probe
from tests.differential.test_agent_framework import agent, redact_run, vault
from tests.support.clusters import within
from zmqagents.agent_framework import RemoteAgent
from zmqagents.conversations import Conversation, TextDelta, host

pytestmark = pytest.mark.integration


async def shown(runtime, name="desk"):
    chat = Conversation(runtime, name, "ann")
    return [part.text async for part in chat.stream("Hi") if isinstance(part, TextDelta)]


def workflow_of(handler):
    return WorkflowBuilder(start_executor=FunctionExecutor(handler)).build().as_agent()


def writing_executor():
    async def write(messages: list[Message], context: WorkflowContext[str, str]) -> None:
        await context.yield_output("It is ***")

    return workflow_of(write)


def executor_that_follows_its_workflow():
    async def relay(messages: list[Message], context: WorkflowContext[str, str]) -> None:
        run = vault(Probe(), middleware=[redact_run]).run(messages, stream=context.is_streaming())
        await context.yield_output((await (run.get_final_response() if context.is_streaming() else run)).text)

    return workflow_of(relay)


def redacting_agent():
    return vault(Probe(), middleware=[redact_run])


class Silent(BaseAgent):
    """Has its text only in its final response."""

    def run(self, messages, *, stream=False, **_):
        async def updates():
            yield AgentResponseUpdate(role="assistant", contents=[Content.from_usage({})])

        answer = AgentResponse(messages=[Message("assistant", ["It is ***"])])
        given = ResponseStream(updates(), finalizer=lambda _: answer)
        return given if stream else given.get_final_response()


@pytest.mark.parametrize("stream", [None, False])
@pytest.mark.parametrize("build", [writing_executor, executor_that_follows_its_workflow, redacting_agent, Silent])
async def test_readers_and_the_history_get_the_answer_once(there, build, stream):
    await host(there, build, name="desk", stream=stream)
    assert await within(shown(there)) == ["It is ***"]
    [_, answer] = await Conversation(there, "desk", "ann").history()
    assert [message.text for message in answer.messages if message.kind == "text"] == ["It is ***"]


async def test_agent_with_function_middleware_streams(there):
    @function_middleware
    async def note(context, call_next):
        await call_next()

    await host(there, agent("desk", Probe(), "Hello", middleware=[note]))
    assert await within(shown(there)) == ["Hell", "o"]


@pytest.mark.parametrize("conversation", [None, "ann"])
async def test_remote_agent_streams_as_a_local_one_only_if_its_caller_asks(there, here, conversation):
    await host(there, redacting_agent)
    remote = RemoteAgent(here, "vault", conversation=conversation)
    await host(here, lambda: SequentialBuilder(participants=[remote]).build().as_agent(), name="desk")
    assert await within(shown(here)) == ["It is ***"]
    streams = [one.run("Hi", stream=True) for one in (remote, redacting_agent())]
    [remotely, locally] = [[update.text async for update in stream] for stream in streams]
    assert remotely == locally


@pytest.mark.parametrize("stream", [None, False])
async def test_job_of_a_remote_agent_passes_the_middleware(there, stream):
    await host(there, redacting_agent, stream=stream)
    job = await RemoteAgent(there, "vault", conversation="ann").submit("Hi")
    assert [part.message.text async for part in job.parts()] == [(await job.result()).text] == ["It is ***"]
