"""The turns of a ``RemoteAgent`` are admitted by the same rules as those of a ``Conversation``."""

import pytest
from autogen_agentchat.agents import BaseChatAgent
from autogen_agentchat.base import Response
from autogen_agentchat.messages import TextMessage
from autogen_core import AgentId, AgentInstantiationContext, SingleThreadedAgentRuntime

from zmqagents import InputRequiredError, InvalidAnswerError, JobConflictError, agentchat
from zmqagents.conversations import Conversation, ask
from zmqagents.conversations.history.transcript import MAX_RECENT

pytestmark = pytest.mark.integration


class Clerk(BaseChatAgent):
    produced_message_types = (TextMessage,)

    def __init__(self, runs):
        super().__init__("clerk", "Refunds orders")
        self.runs = runs

    async def on_messages(self, messages, cancellation_token):
        if messages[-1].content == "ask":
            await ask("May I?", kind="approval")
        self.runs.append(messages[-1].content)
        return Response(chat_message=TextMessage(content=f"run {len(self.runs)}", source=self.name))

    async def on_reset(self, cancellation_token):
        pass


@pytest.fixture
async def runs(here, there):
    runs = []
    await agentchat.host(there, lambda: Clerk(runs))
    await here.wait_for_agents("clerk")
    return runs


async def said(agent, task):
    return (await agent.run(task=task)).messages[-1].content


async def test_turn_succeeds_once_per_id_however_it_is_sent(here, runs):
    remote, chat = agentchat.RemoteAgent(here, "clerk", conversation="ann"), Conversation(here, "clerk", "ann")
    await (await remote.submit("a", turn_id="m1")).result()
    await chat.send("b", turn_id="m2")
    sent = [("m1", "a"), ("m2", "b")]

    assert [await said(remote.with_turn_id(one), text) for one, text in sent] == ["run 1", "run 2"]
    assert (await chat.send("a", turn_id="m1")).text == "run 1"
    for number in range(MAX_RECENT):
        await said(remote.with_turn_id(str(number)), "c")
    assert await said(remote.with_turn_id("m1"), "a") == "run 1"
    with pytest.raises(JobConflictError):
        await said(remote.with_turn_id("m1"), TextMessage(content="a", source="somebody else"))
    assert runs == ["a", "b", *"c" * MAX_RECENT]


async def test_message_leaves_an_open_request_until_its_turn_is_cancelled(here, runs):
    remote = agentchat.RemoteAgent(here, "clerk", conversation="ann")
    turn = await remote.submit("ask")
    assert (await turn.result()).chat_message.content == "May I?"

    with pytest.raises(InputRequiredError):
        await said(remote, "a")
    assert len(await Conversation(here, "clerk", "ann").pending()) == 1
    assert await turn.cancel()
    assert await said(remote, "a") == "run 1"


async def test_agent_framework_answers_an_approval_only_with_its_own_response(here, there):
    framework = pytest.importorskip("agent_framework")
    from examples.agent_framework_workflow.scripted import ScriptedClient
    from zmqagents.agent_framework import RemoteAgent, host

    refund = framework.tool(name="refund", approval_mode="always_require")(lambda: "paid")
    model = ScriptedClient(framework.Content.from_function_call(call_id="1", name="refund", arguments="{}"), "Done.")
    await host(there, framework.Agent(model, name="desk", tools=[refund]))
    ann = RemoteAgent(here, "desk", conversation="ann")
    [request] = (await (await ann.submit("Refund it.", turn_id="m1")).result()).user_input_requests

    assert [one.id for one in (await ann.with_turn_id("m1").run("Refund it.")).user_input_requests] == [request.id]
    with pytest.raises(InputRequiredError):
        await ann.run("Hello?")
    assert (await ann.run(framework.Message("user", [request.to_function_approval_response(True)]))).text == "Done."


async def test_agent_frameworks_own_approval_continues_after_a_failure_and_cannot_be_changed(here, there):
    framework = pytest.importorskip("agent_framework")
    from examples.agent_framework_workflow.scripted import ScriptedClient
    from zmqagents.agent_framework import RemoteAgent, host

    @framework.agent_middleware
    async def fail_after_payment(context, call_next):
        await call_next()
        if paid and errors:
            raise errors.pop()

    paid, errors = [], [ConnectionError()]
    refund = framework.tool(name="refund", approval_mode="always_require")(lambda: paid.append(1))
    call = framework.Content.from_function_call(call_id="1", name="refund", arguments="{}")
    model = ScriptedClient(call, "Lost.", "Done.")
    await host(there, framework.Agent(model, name="desk", tools=[refund], middleware=[fail_after_payment]))
    ann = RemoteAgent(here, "desk", conversation="ann")
    [request] = (await ann.run("Refund it.")).user_input_requests

    def answer(is_approved):
        return ann.run(framework.Message("user", [request.to_function_approval_response(is_approved)]))

    with pytest.raises(ConnectionError):
        await answer(True)
    with pytest.raises(InvalidAnswerError, match="send the same answer again"):
        await answer(False)
    assert ((await answer(True)).text, paid) == ("Done.", [1])


async def test_factory_can_read_which_conversation_it_serves(there):
    served = []

    def factory():
        if AgentInstantiationContext.is_in_factory_call():
            served.append(AgentInstantiationContext.current_agent_id())
        return Clerk([])

    await agentchat.host(there, factory)
    for user in ("ann", "bob"):
        await Conversation(there, "clerk", user).send("a")

    assert served[-1] == AgentId("clerk", "bob")


async def test_autogens_own_runtime_can_host_a_conversation():
    runtime = SingleThreadedAgentRuntime()
    await agentchat.host(runtime, lambda: Clerk([]))
    runtime.start()
    try:
        assert await runtime.send_message("a" * 2_000, AgentId("clerk", "ann")) == "run 1"
        assert (await runtime.agent_save_state(AgentId("clerk", "ann")))["begun"]
    finally:
        await runtime.stop()
