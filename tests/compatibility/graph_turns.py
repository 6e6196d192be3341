"""Graphs whose nodes send jobs and events outside steps, and fail until a later attempt."""

from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from autogen_core import AgentId, TopicId
from langgraph.graph import START, MessagesState, StateGraph

from tests.differential.effects.story import host_ledgers, lines_of
from zmqagents import JobFailedError
from zmqagents.conversations import Conversation, host


def unfinished_node(book, attempt):
    """Gets one order further in each of three attempts."""

    async def order(state):
        for text in ["tea", "milk", "cake"][:attempt]:
            assert (await book(text)).startswith(text)
        if attempt < 3:
            raise ConnectionError

    return [order]


def finished_node(book, attempt):
    """The first attempt fails between the nodes' orders."""

    async def order(state):
        await book("tea")

    async def order_more(state):
        if attempt == 1:
            raise ConnectionError
        await book("milk")

    return [order, order_more]


def reworded_subagent(book, attempt):
    """Its subgraph starts anew in the second attempt, and resumes in the third. Then another node orders the same."""

    async def deliver(state):
        await book("tea")

    subagent = StateGraph(MessagesState).add_node(deliver).add_edge(START, "deliver").compile()

    async def order(state):
        await subagent.ainvoke({"messages": ["Get tea" if attempt == 1 else "Tea, please"]})
        if attempt < 3:
            raise ConnectionError

    return [order, deliver]


def reordered_node(book, attempt):
    """Puts a new order before its first in the later attempts."""

    async def order(state):
        for text in ["tea"] if attempt == 1 else ["milk", "tea"]:
            await book(text)
        if attempt == 1:
            raise ConnectionError

    return [order]


class Story(NamedTuple):
    """One turn of a graph."""

    graph: Callable
    halves: list[str]
    """The half of the scenario that makes each attempt."""


async def make_attempts(scene, stories):
    """Make the attempts of this half. The first, second and third attempts each have a new worker."""
    for attempt in (1, 2, 3):
        due = {name: story for name, story in stories.items() if story.halves[attempt - 1 : attempt] == [scene.half]}
        if due:
            runtime = await _start(scene)
            for name, story in due.items():
                await _make_attempt(runtime, name, story.graph, attempt)
            await runtime.stop_when_idle()


async def outcomes_of(scene, names):
    """The state of each turn, the texts of its jobs, and the number of its events."""
    runtime, outcomes = await _start(scene), {}
    for name in names:
        state = (await runtime.job(AgentId(name, "ann"), "1").status()).state
        jobs, events = await lines_of(runtime, f"{name}-jobs"), await lines_of(runtime, f"{name}-events")
        outcomes[name] = state, " ".join(jobs), len(events)
    return outcomes


async def _start(scene):
    runtime = scene.runtime()
    await host_ledgers(runtime)
    await runtime.start()
    return runtime


async def _make_attempt(runtime, name, graph, attempt):
    async def book(text):
        await runtime.publish_message("credit", TopicId("notes", f"{name}-events"))
        return await (await runtime.submit(text, AgentId("ledger", f"{name}-jobs"))).result()

    builder = StateGraph(MessagesState).add_sequence(graph(book, attempt)).add_edge(START, "order")
    await host(runtime, builder.compile(), name=name)
    turn = await Conversation(runtime, name, "ann").submit("Go", turn_id="1")
    if attempt > 1:
        has_stopped = getattr(await turn.status(), "difference", None)  # earlier releases run this too
        await (turn.resume(changed="run") if has_stopped else turn.retry())
    with suppress(ConnectionError, JobFailedError):
        await turn.result()
