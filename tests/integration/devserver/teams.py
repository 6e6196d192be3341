"""Agents of all four frameworks, with scripted models. Tests copy it to ``app.py``."""

import asyncio
import itertools
import operator
import uuid
from pathlib import Path
from typing import Annotated, Literal, TypedDict

from autogen_agentchat.agents import AssistantAgent
from autogen_agentchat.conditions import TextMentionTermination
from autogen_agentchat.teams import RoundRobinGroupChat
from autogen_core import MessageContext, RoutedAgent, rpc
from autogen_ext.models.replay import ReplayChatCompletionClient
from langchain_core.language_models import FakeListChatModel
from langchain_core.messages import AIMessage, HumanMessage
from langgraph.config import get_stream_writer
from langgraph.graph import START, MessagesState, StateGraph
from pydantic_ai import Agent
from pydantic_ai.models.function import DeltaThinkingPart, DeltaToolCall, FunctionModel

from zmqagents import step, wait_for_signal
from zmqagents.conversations import Adapter, TextDelta, TurnResponse, TurnResult, host


async def unpaused(switch="paused"):
    while Path(switch).exists():  # noqa: ASYNC110, ASYNC240
        await asyncio.sleep(0.02)


class Script(Adapter[str]):
    """Repeats a text. With data, it streams those pairs of source and text first, and responds with the text."""

    @classmethod
    def accepts(cls, agent):
        return isinstance(agent, str)

    async def run(self, turn):
        for source, text in turn.input.data or ():
            await turn.emit(TextDelta(text, source))
        if Path("broken").exists():  # noqa: ASYNC240
            raise ConnectionError("the model is down")
        return TurnResult([], TurnResponse(turn.input.text))


def pydantic_desk():
    async def model(messages, info):
        if len(messages) % 4 == 1:
            yield "The east wing is closed."
            yield {1: DeltaToolCall("reserve", '{"title": "Atlas"}')}
        else:
            yield "It is "
            yield "reserved."

    def reserve(title: str) -> dict:
        return {"title": title, "note": "long " * 200, "shelf": 7}

    return Agent(FunctionModel(stream_function=model), tools=[reserve])


def pydantic_scribe():
    """Thinks about the prompt, answers, saves a note, and says so."""

    async def model(messages, info):
        if len(messages) % 4 == 1:
            yield {0: DeltaThinkingPart(content="Let me see. ")}
            yield {0: DeltaThinkingPart(content=messages[-1].parts[-1].content)}
            await unpaused()
            yield "We open at nine."
            yield {2: DeltaToolCall("save_note", '{"topic": "hours"}')}
        else:
            yield "Noted."
            await unpaused("unfinished")

    def save_note(topic: str) -> str:
        return f"{topic} " * 1_000

    return Agent(FunctionModel(stream_function=model), tools=[save_note])


def agentchat_team():
    """Only the writer streams."""
    writer = AssistantAgent(
        "writer", ReplayChatCompletionClient(["Roses are red.", "Roses are blue."]), model_client_stream=True
    )
    critic = AssistantAgent("critic", ReplayChatCompletionClient(["Too plain.", "APPROVE"]))
    return RoundRobinGroupChat([writer, critic], termination_condition=TextMentionTermination("APPROVE"))


def graph_team():
    """Two models talk at once, one of them twice. One node renames its model's words, and two have no model."""

    def speaker(name, *replies):
        async def speak(state):
            for reply in replies:
                said = await FakeListChatModel(responses=[reply]).ainvoke(state["messages"])
            return {"messages": [HumanMessage(said.text, name=name)]}

        return speak

    async def judge(state):
        await unpaused()
        return {"messages": [("ai", "Draw.")]}

    graph = StateGraph(MessagesState)
    graph.add_node("chair", lambda _: {"messages": [AIMessage("Begin.")]}).add_node(judge)
    graph.add_node("pro", speaker("pro", "Tea calms.", "Tea is cheap.")).add_node(
        "contra", speaker("contra", "Tea stains.")
    )
    graph.add_edge(START, "chair").add_conditional_edges("chair", lambda _: ["pro", "contra"])
    return graph.add_edge(["pro", "contra"], "judge").compile()


class Stock(MessagesState):
    counted: int


def graph_with_progress():
    def begin(state):
        get_stream_writer()("Counting")
        return {"counted": 1}

    def report(state):
        return {"counted": 2, "messages": [AIMessage("\n\n".join(f"Shelf {number}" for number in range(60)))]}

    async def end(state):
        await unpaused()

    return StateGraph(Stock).add_sequence([begin, report, end]).add_edge(START, "begin").compile()


def graph_of_researchers():
    """One node runs two subgraphs at once."""

    async def search(state):
        await step("GET /shelves/1", str, "found")
        await unpaused()
        return {"counted": 3}

    researcher = StateGraph(Stock).add_node(search).add_edge(START, "search").compile()

    async def delegate(state):
        await asyncio.gather(researcher.ainvoke(state), researcher.ainvoke(state))

    def report(state):
        return {"messages": [AIMessage("<b>Six</b> books.")]}

    return StateGraph(Stock).add_sequence([delegate, report]).add_edge(START, "delegate").compile()


class Book(TypedDict):
    title: str
    copies: int
    cover: Literal["hard", "soft"]
    tags: Annotated[list[str], operator.add]
    blurb: str


def graph_without_messages():
    graph = StateGraph(Book).add_node("write", lambda state: {"blurb": state["title"].upper()})
    return graph.add_edge(START, "write").compile()


async def host_framework_teams(runtime):
    import agent_framework as af
    from agent_framework.orchestrations import ConcurrentBuilder, GroupChatBuilder, SequentialBuilder

    class Client(af.FunctionInvocationLayer, af.BaseChatClient):
        def __init__(self, replies):
            super().__init__()
            self.replies = itertools.cycle(replies)

        def _inner_get_response(self, **_):
            return self._build_response_stream(self.updates(next(self.replies), uuid.uuid4().hex))

        async def updates(self, reply, message_id):
            for one in reply:
                content = af.Content.from_text(one) if isinstance(one, str) else one
                yield af.ChatResponseUpdate(role="assistant", contents=[content], message_id=message_id)

    def count() -> int:
        return 3

    def clerk():
        replies = [
            ("Let me ", "count.", af.Content.from_function_call("c1", "count", arguments={})),
            ("We have ", "3."),
        ]
        return af.Agent(Client(replies), name="clerk", tools=[count])

    def members():
        return [clerk(), af.Agent(Client([("Order ", "more.")]), name="buyer")]

    def group_chat():
        return GroupChatBuilder(
            participants=members(), selection_func=lambda state: ["clerk", "buyer"][state.current_round], max_rounds=2
        )

    await host(runtime, clerk)
    await host(runtime, lambda: SequentialBuilder(participants=members()).build().as_agent(name="sequence"))
    await host(runtime, lambda: SequentialBuilder(participants=members()[::-1]).build().as_agent(name="reverse"))
    await host(runtime, lambda: ConcurrentBuilder(participants=members()).build().as_agent(name="panel"))
    await host(runtime, lambda: group_chat().build().as_agent(name="meeting"))


class Shelf(RoutedAgent):
    @rpc
    async def write_off(self, message: str, ctx: MessageContext) -> str:
        return f"{message}: {await wait_for_signal('approval', approvers='librarians')}"


async def setup(runtime):
    await host(runtime, "script", name="script", adapter=Script)
    await host(runtime, pydantic_desk(), name="desk")
    await host(runtime, pydantic_scribe(), name="scribe", reasoning=True)
    await host(runtime, graph_with_progress(), name="stock", shared_state=["counted"])
    await host(runtime, agentchat_team, name="poets")
    await host(runtime, graph_of_researchers(), name="research")
    await host(runtime, graph_team(), name="debate")
    await host(runtime, graph_without_messages(), name="blurbs")
    await host_framework_teams(runtime)
    await Shelf.register(runtime, "shelf", lambda: Shelf("Writes books off"))
