"""The history names the members of teams and workflows, and omits the text that a framework has discarded."""

import asyncio
from importlib import import_module

import pytest
from autogen_agentchat.agents import AssistantAgent
from autogen_agentchat.messages import ModelClientStreamingChunkEvent
from autogen_agentchat.teams import DiGraphBuilder, GraphFlow, RoundRobinGroupChat
from autogen_ext.models.replay import ReplayChatCompletionClient
from pydantic_ai import Agent, ModelRetry, PromptedOutput
from pydantic_ai.capabilities import Hooks
from pydantic_ai.exceptions import ModelAPIError
from pydantic_ai.messages import TextPart
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import DeltaThinkingPart, FunctionModel

from tests.integration.conversations import shops
from tests.integration.conversations.conformance import script
from tests.integration.conversations.conformance.script import Log, Report, call, plan
from tests.integration.conversations.histories import chat_with, dialogue, outlines, recorded
from zmqagents.conversations import ask

pytestmark = [pytest.mark.integration, pytest.mark.slow]

WORKING = plan("secret", [call("work", key="a", after="")], talks=True)
DEBATE = [("con", "con con con"), ("pro", "pro pro pro")]

with_and_without_stream = pytest.mark.parametrize("stream", [True, False])


@pytest.fixture(autouse=True)
def _log_folder(tmp_path, monkeypatch):
    monkeypatch.setattr(Log, "folder", tmp_path)


async def confirm() -> str:
    return await ask("Sure?")


# -- AgentChat ---------------------------------------------------------------------------------------------------------


def member(name, *, streams):
    return AssistantAgent(name, ReplayChatCompletionClient([f"{name} {name} {name}"]), model_client_stream=streams)


async def test_unstreamed_message_of_a_member_is_internal_unless_it_is_the_response(there):
    members = [member(name, streams=name == "b") for name in "abc"]
    chat = await chat_with(there, RoundRobinGroupChat(members, max_turns=3))
    await chat.send("Go")
    assert await dialogue(chat) == [("a", "a a a"), ("b", "b b b"), ("c", "c c c")]
    assert [one.internal for one in (await chat.history())[-1].messages] == [True, False, False]


async def test_concurrent_members_of_a_team_are_not_mixed(there):
    pro, con = member("pro", streams=True), member("con", streams=True)
    chat = await chat_with(there, GraphFlow([pro, con], DiGraphBuilder().add_node(pro).add_node(con).build()))
    await recorded(chat)
    assert sorted(await dialogue(chat)) == DEBATE


async def test_message_that_a_question_cuts_off_is_not_recorded(there):
    class Slow(AssistantAgent):
        async def on_messages_stream(self, *_):
            yield ModelClientStreamingChunkEvent(content="Hmm", source=self.name)
            await asyncio.Event().wait()

    slow, clerk = Slow("slow", ReplayChatCompletionClient([])), shops.agentchat([confirm])
    chat = await chat_with(there, GraphFlow([slow, clerk], DiGraphBuilder().add_node(slow).add_node(clerk).build()))
    assert "Hmm" not in await recorded(chat, plan("one", [call("confirm")]))


# -- Pydantic AI -------------------------------------------------------------------------------------------------------


def saying(*texts, error=None):
    remaining = list(texts)

    async def stream(messages, info):
        yield {0: DeltaThinkingPart(content=f"Say {remaining[0]}")}
        yield remaining.pop(0)
        if error:
            raise error

    return FunctionModel(stream_function=stream)


async def test_broken_stream_before_a_fallback_is_not_recorded(there):
    model = FallbackModel(saying("Bro", error=ModelAPIError("first", "down")), saying("Whole"))
    assert await recorded(await chat_with(there, Agent(model), reasoning=True)) == ["(Say Whole)", "Whole"]


async def test_output_that_fails_its_schema_is_not_recorded(there):
    agent = Agent(saying("nonsense", '{"heard":[]}'), output_type=PromptedOutput(Report))
    reasoning, text = await recorded(await chat_with(there, agent, reasoning=True))
    assert (reasoning, text.replace(" ", "")) == ('(Say {"heard":[]})', '{"heard":[]}')


async def test_output_that_a_validator_rejects_is_neither_streamed_nor_recorded(there):
    agent = Agent(saying("rude", "kind"))

    @agent.output_validator
    def check(text: str):
        if text == "rude":
            raise ModelRetry("Be kind")
        return text

    chat = await chat_with(there, agent, reasoning=True)
    assert "rude" not in repr([part async for part in chat.stream("Go")])
    assert await dialogue(chat) == [("", "(Say kind)"), ("", "kind")]


async def test_text_that_a_hook_has_replaced_is_not_recorded(there):
    def redact(ctx, *, request_context, response):
        response.parts = [TextPart("***"), *response.tool_calls]
        return response

    model = FunctionModel(stream_function=shops.scripted("pydantic_ai").stream)
    agent = Agent(model, tools=[script.work], capabilities=[Hooks(after_model_request=redact)])
    assert await recorded(await chat_with(there, agent, reasoning=True), WORKING) == ["***", "work: <a>", "***"]


# -- Agent Framework ---------------------------------------------------------------------------------------------------


@pytest.fixture
def framework():
    return pytest.importorskip("agent_framework")


def debater(framework, name):
    class Client(shops.scripted("agent_framework").Client):
        async def _updates(self, *_):
            for word in (name, f" {name}", f" {name}"):
                await asyncio.sleep(0)
                yield framework.ChatResponseUpdate(role="assistant", contents=[framework.Content.from_text(word)])

    return framework.Agent(Client(), name=name)


@with_and_without_stream
@pytest.mark.parametrize("builder", ["SequentialBuilder", "ConcurrentBuilder"])
async def test_agents_of_a_workflow_are_named_and_not_mixed(there, framework, builder, stream):
    def workflow():
        agents = [debater(framework, "pro"), debater(framework, "con")]
        options = {"output_from": agents} if builder == "SequentialBuilder" else {}
        build = getattr(import_module("agent_framework.orchestrations"), builder)
        return build(participants=agents, **options).build().as_agent()

    chat = await chat_with(there, workflow, stream=stream)
    await recorded(chat)
    assert sorted(await dialogue(chat)) == DEBATE


@with_and_without_stream
async def test_answer_does_not_repeat_what_an_earlier_agent_of_the_workflow_has_said(there, framework, stream):
    def workflow():
        agents = [debater(framework, "pro"), shops.agent_framework([confirm])]
        build = import_module("agent_framework.orchestrations").SequentialBuilder
        return build(participants=agents, output_from=agents).build().as_agent()

    chat = await chat_with(there, workflow, stream=stream)
    [request] = (await shops.as_job(chat, plan("one", [call("confirm")]))).requests
    await shops.as_job(chat, answers={request.id: "Yes"})
    assert await outlines(chat) == [["pro pro pro", "confirm?"], ["confirm: Yes", "Heard one"]]


def guarded(framework, kind, transform, tool=script.work):
    async def guard(context, call_next):
        context.stream_result_transforms.append(transform)
        await call_next()
        if not context.stream:
            context.result = transform(context.result)

    middleware = [getattr(framework, kind)(guard)]
    return framework.Agent(shops.scripted("agent_framework").Client(), tools=[tool], middleware=middleware)


def redact(response):
    for content in (one for message in response.messages for one in message.contents if one.type == "text"):
        content.text = "***"
    return response


# In a stream, the framework builds an agent's response from the updates, and ignores the result of chat middleware.
@pytest.mark.parametrize(
    ("kind", "stream"), [("agent_middleware", True), ("agent_middleware", False), ("chat_middleware", False)]
)
async def test_text_that_middleware_has_redacted_is_not_recorded(there, framework, kind, stream):
    chat = await chat_with(there, guarded(framework, kind, redact), stream=stream, reasoning=True)
    assert await recorded(chat, WORKING) == ["(Hmm 0)", "***", "work: <a>", "(Hmm 1)", "***"]


@with_and_without_stream
async def test_response_that_middleware_has_replaced_leaves_only_its_calls(there, framework, stream):
    refusal = framework.AgentResponse(messages=[framework.Message("assistant", ["Sorry."])])
    agent = guarded(framework, "agent_middleware", lambda _: refusal)
    assert await recorded(await chat_with(there, agent, stream=stream, reasoning=True), WORKING) == [
        "work: <a>",
        "Sorry.",
    ]


@with_and_without_stream
async def test_text_that_middleware_has_yet_to_see_is_not_recorded_when_a_tool_asks(there, framework, stream):
    chat = await chat_with(there, guarded(framework, "agent_middleware", redact, confirm), stream=stream)
    assert await recorded(chat, plan("one", [call("confirm")], talks=True)) == ["confirm?"]
