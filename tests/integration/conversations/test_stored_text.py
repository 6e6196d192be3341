"""What a turn stores doesn't depend on how its model cuts text, reasoning and tool arguments into tokens."""

import asyncio
import json

import agent_framework as af
import pydantic_ai
import pytest
from agent_framework.orchestrations import ConcurrentBuilder, SequentialBuilder
from autogen_agentchat.agents import AssistantAgent
from autogen_agentchat.conditions import FunctionalTermination
from autogen_agentchat.teams import RoundRobinGroupChat
from autogen_agentchat.tools import AgentTool
from autogen_core import FunctionCall
from autogen_core.models import CreateResult, ModelInfo, RequestUsage
from autogen_ext.models.replay import ReplayChatCompletionClient
from langchain.agents import create_agent
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessageChunk
from langchain_core.outputs import ChatGenerationChunk
from langgraph.graph import START, MessagesState, StateGraph
from pydantic_ai.models.function import DeltaThinkingPart, DeltaToolCall, FunctionModel

from tests.integration.state.dumps import dump
from zmqagents import Retry
from zmqagents.conversations import Conversation, host

pytestmark = pytest.mark.integration

TEXT = "".join(f" {number:04d}" for number in range(100))
ARGUMENTS = json.dumps({"task": TEXT})


async def cut(text, size):
    for start in range(0, len(text), size):
        await asyncio.sleep(0)  # so that concurrent models interleave
        yield text[start : start + size]


async def note(task: str) -> str:
    """Take a note."""
    return "noted"


def pydantic_agent(size, tool=note):
    async def stream(messages, _):
        async for token in cut(TEXT, size):
            yield {0: DeltaThinkingPart(content=token)}
        async for token in cut(TEXT, size):
            yield token
        if len(messages) == 1:
            yield {1: DeltaToolCall(tool.__name__)}
            async for token in cut(ARGUMENTS, size):
                yield {1: DeltaToolCall(json_args=token)}

    return pydantic_ai.Agent(FunctionModel(stream_function=stream), tools=[tool])


def pydantic_delegates(size):
    async def delegate(task: str) -> str:
        await asyncio.gather(*(pydantic_agent(size).run(prompt) for prompt in "ab"))
        return "done"

    return pydantic_agent(size, delegate)


def call_chunk(arguments, **first):
    chunk = {"name": None, "id": None, "args": arguments, "index": 2, **first}
    return ChatGenerationChunk(message=AIMessageChunk([], tool_call_chunks=[chunk]))


class ChatModel(BaseChatModel):
    size: int

    @property
    def _llm_type(self):
        return "fake"

    def bind_tools(self, *_, **__):
        return self

    def _generate(self, *_, **__):
        raise NotImplementedError

    async def _astream(self, messages, *_, **__):
        for index, kind in enumerate(["reasoning", "text"]):
            async for token in cut(TEXT, self.size):
                yield ChatGenerationChunk(message=AIMessageChunk([{"type": kind, kind: token, "index": index}]))
        if len(messages) == 1:
            yield call_chunk("", name="note", id="1")
            async for token in cut(ARGUMENTS, self.size):
                yield call_chunk(token)


def graph_agent(size):
    return create_agent(ChatModel(size=size), [note])


def graph_with_concurrent_calls(size):
    async def consult(state):
        callees = [ChatModel(size=size), ChatModel(size=size)]
        await asyncio.gather(*(one.ainvoke("Hi") for one in callees), graph_agent(size).ainvoke(state))
        return {"messages": [("ai", "done")]}

    return StateGraph(MessagesState).add_node(consult).add_edge(START, "consult").compile()


def assistant(size, name="ann", tool=note, tool_name="note"):
    class Client(ReplayChatCompletionClient):
        async def create_stream(self, messages, *, tools=(), **_):
            async for token in cut(f"<think>{TEXT}</think>{TEXT}", size):
                yield token
            content = [FunctionCall("1", ARGUMENTS, tool_name)] if tools else TEXT
            usage = RequestUsage(1, 1)
            yield CreateResult(finish_reason="stop", content=content, thought=TEXT, usage=usage, cached=False)

    info = ModelInfo(vision=False, function_calling=True, json_output=False, family="unknown", structured_output=False)
    client = Client([], model_info=info)
    return AssistantAgent(name, client, tools=[tool], model_client_stream=True, reflect_on_tool_use=True)


def assistant_with_inner_agent(size):
    return assistant(size, "bob", AgentTool(assistant(size, "inner"), return_value_as_last_message=True), "inner")


def team(size):
    return RoundRobinGroupChat([assistant(size), assistant(size, "bob")], max_turns=2)


def framework_agent(size, name="ann", tool=note, tool_name="note"):
    async def contents(messages):
        async for token in cut(TEXT, size):
            yield af.Content.from_text_reasoning(text=token)
        async for token in cut(TEXT, size):
            yield af.Content.from_text(token)
        if messages[-1].role != "tool":
            async for token in cut(ARGUMENTS, size):
                yield af.Content.from_function_call(name, tool_name, arguments=token)

    class Client(af.FunctionInvocationLayer, af.BaseChatClient):
        def _inner_get_response(self, *, messages, stream, **_):
            updates = (af.ChatResponseUpdate(role="assistant", contents=[one]) async for one in contents(messages))
            response = self._build_response_stream(updates)
            return response if stream else response.get_final_response()

    return af.Agent(Client(), name=name, tools=[tool])


def framework_inner_agent(size):
    return framework_agent(size, "bob", framework_agent(size).as_tool(name="inner"), "inner")


def sequential_workflow(size):
    return SequentialBuilder(participants=[framework_agent(size), framework_agent(size, "bob")]).build().as_agent()


def concurrent_workflow(size):
    return ConcurrentBuilder(participants=[framework_agent(size), framework_agent(size, "bob")]).build().as_agent()


@pytest.mark.parametrize(
    "build",
    [
        pydantic_agent,
        pydantic_delegates,
        graph_agent,
        graph_with_concurrent_calls,
        assistant,
        assistant_with_inner_agent,
        team,
        framework_agent,
        framework_inner_agent,
        sequential_workflow,
        concurrent_workflow,
    ],
)
async def test_turn_stores_the_same_bytes_with_ten_times_the_tokens(there, store, build):
    async def stored_bytes(name, size):
        await host(there, lambda: build(size), name=name)
        before = sum(len(row) for _, row in dump(store))
        response = await (await Conversation(there, name, "ann").submit("Hi")).result()
        return response.text, sum(len(row) for _, row in dump(store)) - before

    text, with_few = await stored_bytes("long", 50)
    same_text, with_many = await stored_bytes("tiny", 5)
    assert same_text == text
    assert with_many == pytest.approx(with_few, abs=1_500)  # times and ids vary; an envelope per token adds 7,000


async def test_replayed_tool_gives_a_team_each_chunk_of_its_inner_agent_again(there):
    seen = []

    def fail_once(events):
        if len(events) > 1:
            seen.append([(type(event), event.source, event.to_text()) for event in events])
            if len(seen) == 1:
                raise ConnectionError
        return False

    def build():
        condition = FunctionalTermination(fail_once)
        return RoundRobinGroupChat([assistant_with_inner_agent(50)], termination_condition=condition, max_turns=1)

    await host(there, build, name="team")
    await (await Conversation(there, "team", "ann").submit("Hi", retry=Retry(backoff_s=0.01))).result()
    first, replayed = seen
    assert len(first) > 40
    assert replayed == first
