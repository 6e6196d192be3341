"""What adapters emit for the chat page, and that other callers are not disturbed by it."""

import pytest
from autogen_agentchat.agents import AssistantAgent
from autogen_agentchat.teams import RoundRobinGroupChat
from autogen_core import FunctionCall
from autogen_core.models import CreateResult, RequestUsage
from autogen_ext.models.replay import ReplayChatCompletionClient
from langchain_core.language_models import FakeListChatModel
from langgraph.graph import START, MessagesState, StateGraph

from tests.integration.devserver.teams import agentchat_team, graph_without_messages
from tests.support.clusters import within
from zmqagents import Retry
from zmqagents.conversations import Adapter, Conversation, CustomEvent, TextDelta, TurnResponse, TurnResult, ask, host
from zmqagents.conversations.messages import DIALOGUE_VARIABLE
from zmqagents.langgraph import LangGraphAdapter

pytestmark = [pytest.mark.integration]


@pytest.fixture
def in_dev(monkeypatch):
    monkeypatch.setenv(DIALOGUE_VARIABLE, "1")


async def unstreamed(turn):
    parts = [part.message async for part in turn.parts()]
    return [(part.source, part.data["zmqagents.message"]) for part in parts if isinstance(part, CustomEvent)]


async def test_python_caller_gets_the_streamed_text_and_the_answer(there):
    await host(there, agentchat_team, name="poets")
    *parts, _ = [part async for part in Conversation(there, "poets", "ann").stream("Go")]
    poems = [word for colour in ("red.", "blue.") for word in ("Roses ", "are ", colour)]
    assert parts == [TextDelta(word) for word in (*poems, "APPROVE")]


async def test_reader_learns_of_a_restart_although_the_first_part_only_begins_a_message(there):
    failures = [ConnectionError()]

    class Flaky(Adapter):
        accepts = classmethod(lambda *_: True)

        async def run(self, turn):
            await turn.emit(TextDelta("", "writer"))
            await turn.emit(TextDelta("Hi", "writer"))
            if failures:
                raise failures.pop()
            return TurnResult([], TurnResponse("Hi"))

    await host(there, "flaky", name="flaky", adapter=Flaky)
    turn = await Conversation(there, "flaky", "ann").submit("Go", retry=Retry(backoff_s=0.01))
    await within(turn.result())
    assert [(part.message, part.restarted) async for part in turn.parts(after=2)] == [(TextDelta("Hi"), True)]


@pytest.mark.parametrize("thought", [None, "Let me ask."])
@pytest.mark.parametrize("streams", [False, True], ids=["whole", "streamed"])
async def test_answer_to_a_tool_does_not_repeat_what_the_team_has_said(there, in_dev, streams, thought):
    async def publish() -> str:
        return await ask("Publish?")

    def team():
        calls = [FunctionCall("1", "{}", "publish")]
        reply = CreateResult(
            finish_reason="stop", content=calls, usage=RequestUsage(1, 1), cached=False, thought=thought
        )
        client = ReplayChatCompletionClient([reply])
        client.model_info["function_calling"] = True
        writer = AssistantAgent("writer", ReplayChatCompletionClient(["Roses.", "Roses."]))
        editor = AssistantAgent("editor", client, tools=[publish], model_client_stream=streams)
        return RoundRobinGroupChat([writer, editor], max_turns=3)

    await host(there, team, name="poets")
    ann = Conversation(there, "poets", "ann")
    first = await ann.submit("Go")
    assert await unstreamed(first) == [("writer", "Roses."), *([("editor", thought)] if thought else [])]
    [request] = await ann.pending()
    assert await unstreamed(await ann.answer({request.id: "Done"})) == [("editor", "Done"), ("writer", "Roses.")]


async def test_answer_to_a_tool_does_not_repeat_the_text_that_a_member_has_streamed(there, in_dev):
    class Client(ReplayChatCompletionClient):
        async def create_stream(self, *_, **__):
            yield "Let me ask."
            calls, usage = [FunctionCall("1", "{}", "publish")], RequestUsage(1, 1)
            yield CreateResult(finish_reason="stop", content=calls, usage=usage, cached=False, thought="Let me ask.")

    async def publish() -> str:
        return await ask("Publish?")

    def team():
        client = Client([])
        client.model_info["function_calling"] = True
        writer = AssistantAgent("writer", ReplayChatCompletionClient(["Roses."]), model_client_stream=True)
        editor = AssistantAgent("editor", client, tools=[publish], model_client_stream=True)
        return RoundRobinGroupChat([writer, editor], max_turns=2)

    await host(there, team, name="poets")
    ann = Conversation(there, "poets", "ann")
    assert await unstreamed(await ann.submit("Go")) == []
    [request] = await ann.pending()
    answer = await ann.answer({request.id: "Done"})
    assert await unstreamed(answer) == [("editor", "Done")]
    assert [part.message.text async for part in answer.parts() if isinstance(part.message, TextDelta)] == ["Done"]


@pytest.mark.parametrize(("words", "depth"), [(1, 1), (300, 1), (1, 3)])
async def test_team_relays_all_text_before_an_overdue_pause(there, in_dev, monkeypatch, words, depth):
    monkeypatch.setattr("zmqagents.conversations.context.SETTLE_S", 0)  # as if the event loop had stalled

    class Client(ReplayChatCompletionClient):
        async def create_stream(self, *_, **__):
            for _ in range(words):
                yield "Hm."
            calls, usage = [FunctionCall("1", "{}", "publish")], RequestUsage(1, 1)
            yield CreateResult(finish_reason="stop", content=calls, usage=usage, cached=False, thought="Hm." * words)

    async def publish() -> str:
        return await ask("Publish?")

    def team():
        client = Client([])
        client.model_info["function_calling"] = True
        member = AssistantAgent("editor", client, tools=[publish], model_client_stream=True)
        for level in range(depth):
            member = RoundRobinGroupChat([member], name=f"team{level}", max_turns=1)
        return member

    await host(there, team, name="poets")
    ann = Conversation(there, "poets", "ann")
    parts = [part.message async for part in (await ann.submit("Go")).parts()]
    [request] = await ann.pending()
    assert await unstreamed(await ann.answer({request.id: "Done"})) == [("editor", "Done")]
    assert "".join(part.text for part in parts if isinstance(part, TextDelta)) == "Hm." * words


async def test_graph_reports_a_written_message_once_and_none_of_a_hidden_model(there, in_dev):
    async def secret(state):
        return {"messages": [await FakeListChatModel(responses=["PIN 1"], tags=["nostream"]).ainvoke("Go")]}

    inner = StateGraph(MessagesState).add_node("greet", lambda _: {"messages": [("ai", "Hello")]})
    graph = StateGraph(MessagesState).add_sequence([("desk", inner.add_edge(START, "greet").compile()), secret])
    await host(there, graph.add_edge(START, "desk").compile(), name="shop")
    ann = Conversation(there, "shop", "ann")
    for _ in range(2):  # the second time, the subgraph also returns the first turn's messages
        assert await unstreamed(await ann.submit("Go")) == [("desk/greet", "Hello")]


def test_form_of_a_graph_has_only_the_keys_that_a_client_may_set():
    schema = LangGraphAdapter(graph_without_messages()).data_schema(["title"])
    assert schema["properties"] == {"title": {"type": "string"}}
