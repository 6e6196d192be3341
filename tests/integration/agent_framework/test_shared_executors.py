"""A factory that reuses what holds messages can't show one conversation to another."""

import pytest

pytest.importorskip("agent_framework_orchestrations")

from agent_framework import (
    Agent,
    AgentExecutor,
    BaseChatClient,
    ChatResponse,
    FunctionExecutor,
    Message,
    WorkflowBuilder,
    WorkflowContext,
    WorkflowExecutor,
)
from agent_framework.orchestrations import GroupChatBuilder, GroupChatOrchestrator, SequentialBuilder
from agent_framework_orchestrations._base_group_chat_orchestrator import ParticipantRegistry
from autogen_core import AgentId

from tests.differential.probe import Probe
from tests.differential.test_agent_framework import agent
from zmqagents.agent_framework import RemoteAgent
from zmqagents.conversations import Conversation, host

pytestmark = [pytest.mark.integration, pytest.mark.slow]

REFUSAL = "has the messages of another conversation"


class Model(BaseChatClient):
    def __init__(self):
        super().__init__()
        self.prompts = []

    async def _inner_get_response(self, *, messages, **request):
        self.prompts.append(" ".join(message.text for message in messages))
        return ChatResponse(messages=[Message("assistant", ["Noted."])])


async def pass_on(messages: list[Message], context: WorkflowContext[list[Message]]) -> None:
    await context.send_message(messages)


def one_builder(clerk):
    return WorkflowBuilder(start_executor=clerk).build


def one_executor(clerk):
    executor = AgentExecutor(clerk)
    return lambda: SequentialBuilder(participants=[executor]).build()


def one_session(clerk):
    session = clerk.create_session()
    return lambda: WorkflowBuilder(start_executor=AgentExecutor(clerk, session=session)).build()


def one_inner_workflow(clerk):
    inner = WorkflowBuilder(start_executor=clerk).build()
    return lambda: WorkflowBuilder(start_executor=WorkflowExecutor(inner, "inner")).build()


def one_orchestrator(clerk):
    def choose(state):
        clerk.client.prompts.append(" ".join(message.text for message in state.conversation))
        return "clerk"

    orchestrator = GroupChatOrchestrator("chair", ParticipantRegistry([AgentExecutor(clerk)]), choose, max_rounds=1)
    return lambda: GroupChatBuilder(participants=[clerk], orchestrator=orchestrator).build()


def only_stateless_parts(clerk):
    start = FunctionExecutor(pass_on)
    return lambda: WorkflowBuilder(start_executor=start).add_edge(start, clerk).build()


@pytest.fixture
async def desk(runtime):
    async def start(reusing):
        model = Model()
        build = reusing(Agent(model, name="clerk"))
        await host(runtime, lambda: build().as_agent(name="desk"), name="desk", stream=False)
        return runtime, model.prompts

    return start


@pytest.mark.parametrize("reusing", [one_builder, one_executor, one_session, one_inner_workflow, one_orchestrator])
async def test_second_conversation_is_refused_and_the_first_goes_on(desk, reusing):
    runtime, prompts = await desk(reusing)
    await Conversation(runtime, "desk", "ann").send("My PIN is 4711.")
    prompts.clear()
    with pytest.raises(TypeError, match=REFUSAL):
        await Conversation(runtime, "desk", "bob").send("I am Bob.")
    assert prompts == []
    await Conversation(runtime, "desk", "ann").send("Thanks.")
    assert "Bob" not in str(prompts)


async def test_each_call_without_a_session_is_a_conversation(desk):
    runtime, _ = await desk(one_builder)
    await runtime.send_message("My PIN is 4711.", AgentId("desk", "default"))
    with pytest.raises(TypeError, match=REFUSAL):
        await runtime.send_message("I am Bob.", AgentId("desk", "default"))


async def test_only_the_first_session_of_a_caller_gets_the_executors(desk):
    runtime, _ = await desk(one_builder)
    remote = RemoteAgent(runtime, "desk")
    session = remote.create_session()
    for text in "one", "two":
        await remote.run(text, session=session)
    with pytest.raises(TypeError, match=REFUSAL):
        await remote.run("three", session=remote.create_session())


async def test_agents_and_function_executors_may_be_shared(desk):
    runtime, prompts = await desk(only_stateless_parts)
    for user in "ann", "bob":
        await Conversation(runtime, "desk", user).send(user)
    assert prompts == ["ann", "bob"]


async def echo(messages: list[Message], context: WorkflowContext[str, str]) -> None:
    await context.yield_output(messages[-1].text)


async def remember(text: str, context: WorkflowContext[str, str]) -> None:
    context.set_state("said", context.get_state("said", "") + text)
    await context.yield_output(context.get_state("said"))


async def shout(text: str, context: WorkflowContext[str, str]) -> None:
    await context.yield_output(text.upper())


async def test_workflow_without_agents_serves_one_conversation(runtime):
    shared = WorkflowBuilder(start_executor=FunctionExecutor(echo)).build()
    await host(runtime, lambda: shared.as_agent(name="desk"), name="desk")
    assert (await Conversation(runtime, "desk", "ann").send("Hi")).text == "Hi"
    with pytest.raises(TypeError, match="builds it each time"):
        await Conversation(runtime, "desk", "bob").send("Hi")


def with_session():
    model = Model()
    notes = Agent(model)
    session = notes.create_session()

    async def note(text):
        await notes.run(text, session=session)
        return model.prompts[-1]

    return note


def with_workflow(function=remember):
    notes = WorkflowBuilder(start_executor=FunctionExecutor(function)).build()

    async def note(text):
        return (await notes.run(text)).get_outputs()[0]

    return note


async def host_note_taker(runtime, note):
    async def take(text: str) -> str:
        return await note(text)

    desk = agent("desk", Probe(), lambda prompt: {"take": {"text": prompt[-1].removeprefix("user: ")}}, tools=[take])
    await host(runtime, desk)


@pytest.mark.parametrize("memory", [with_session, with_workflow])
@pytest.mark.parametrize(("ann", "bob"), [("ann", "bob"), (None, None)], ids=["users", "conversations"])
async def test_memory_in_a_tool_serves_one_user_or_conversation(runtime, memory, ann, bob):
    await host_note_taker(runtime, memory())
    await Conversation(runtime, "desk", "first").send("4711", user=ann)
    with pytest.raises(TypeError, match="host"):
        await Conversation(runtime, "desk", "second").send("Bob", user=bob)
    remembered = (await Conversation(runtime, "desk", "third" if ann else "first").send("Ann", user=ann)).text
    assert ("4711" in remembered, "Bob" in remembered) == (True, False)


async def test_users_may_share_a_tools_workflow_that_remembers_nothing(runtime):
    await host_note_taker(runtime, with_workflow(shout))
    for user in "ann", "bob":
        assert user.upper() in (await Conversation(runtime, "desk", user).send(user, user=user)).text
