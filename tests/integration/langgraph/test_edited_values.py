"""A graph that edits or trims large values logs only the differences, and resumes from them."""

import asyncio
import json
import operator
import weakref
from base64 import b64encode
from dataclasses import dataclass
from random import Random
from typing import Annotated, Any, TypedDict

import pytest
from langchain_core.messages import AIMessage, RemoveMessage
from langchain_core.tools import tool
from langgraph.graph import END, START, MessagesState, StateGraph
from langgraph.types import interrupt

from tests.integration.langgraph.graphs import chain, refund, retried
from tests.support.clusters import within
from zmqagents import Retry
from zmqagents.conversations import Conversation, TurnContext, ask, host
from zmqagents.langgraph import LangGraphAdapter

pytestmark = pytest.mark.integration

ROUNDS = 4
PAGE_CHARS = 6_000


class Desk(MessagesState):
    files: Annotated[dict, operator.or_]
    whole: dict
    rounds: int
    seen: list


def page(seed):
    return b64encode(Random(seed).randbytes(PAGE_CHARS * 3 // 4)).decode()


def edited(files, number):
    """Two files that lie far apart, each with one change."""
    return {name: f"{files[name][:3_000]}{number}{files[name][3_010:]}" for name in (str(number % 3), "7")}


def editor(disturb, ran):
    """A graph whose first message fills the state. Each later one takes four rounds of every kind of edit."""

    async def edit(state):
        number, messages = state.get("rounds", 0), state["messages"]
        if not number:
            files, whole = ({str(name): page(f"{key}{name}") for name in range(8)} for key in "ab")
            pages = [AIMessage(page(name), id=f"p{name}") for name in range(12)]
            return {"rounds": ROUNDS, "files": files, "whole": whole, "messages": pages}
        if number == 2 * ROUNDS - 1:
            await disturb()
        ran.append(number)
        await tool(refund).ainvoke({"order": number})  # a failed turn without a tool is not kept
        shortened = messages[6].model_copy(update={"content": messages[6].content[:-100]})
        return {
            "rounds": number + 1,
            "files": edited(state["files"], number),
            "whole": state["whole"] | edited(state["whole"], number),
            "messages": [RemoveMessage(messages[0].id), shortened, AIMessage(f"round {number}", id=f"r{number}")],
        }

    def show(state):
        return {"seen": [message.content for message in state["messages"]]}

    builder = StateGraph(Desk).add_node(edit).add_node(show).add_edge(START, "edit").add_edge("show", END)
    return builder.add_conditional_edges("edit", lambda state: "edit" if state["rounds"] % ROUNDS else "show").compile()


async def nothing():
    pass


def failing_once():
    errors = [ConnectionError()]

    async def fail():
        if errors:
            raise errors.pop()

    return fail


async def filled(runtime, graph, **options):
    await host(runtime, graph, name="graph", **options)
    chat = Conversation(runtime, "graph", "ann")
    await chat.send("Fill")
    return chat


async def submitted(chat, *text, **given):
    return await within((await chat.submit(*text, **given)).result())


@pytest.fixture
async def undisturbed():
    """The output of the graph without a host."""
    graph = editor(nothing, [])
    state = await graph.ainvoke({"messages": ["Fill"]})
    state = await graph.ainvoke({**state, "messages": [*state["messages"], "Edit"]})
    return {key: value for key, value in state.items() if key != "messages"}


@pytest.fixture
def logged(monkeypatch):
    """The entries of all turns' logs."""
    entries, log = [], TurnContext.log
    monkeypatch.setattr(TurnContext, "log", lambda turn, entry: (entries.append(entry), log(turn, entry))[1])
    return entries


def has_ranges(data):
    if isinstance(data, list) and len(data) == 2 and isinstance(data[1], list) and len(data[1]) == 2:
        return all(isinstance(number, int) for number in data[1])
    return isinstance(data, dict | list) and any(map(has_ranges, data.values() if isinstance(data, dict) else data))


async def test_retry_resumes_from_a_log_that_has_only_the_differences(there, undisturbed, logged, ran):
    chat = await filled(there, editor(failing_once(), ran))
    logged.clear()
    assert ((await retried(chat, "Edit")).output, ran) == (undisturbed, [4, 5, 6, 7])
    assert has_ranges(logged)
    # Whole values take 36 pages, and Base64 adds a third. Only the first of the four rounds may store those.
    assert len(json.dumps(logged)) < 80 * PAGE_CHARS


async def test_another_worker_continues_from_the_differences(cluster, store, there, undisturbed, ran):
    reached = asyncio.Event()

    async def hang():
        reached.set()
        await asyncio.Future()

    turn = await (await filled(there, editor(hang, ran))).submit("Edit")
    await within(reached.wait())
    await there.close()
    successor = await cluster.host(state=store)
    await host(successor, editor(nothing, ran), name="graph")
    response = await within(Conversation(successor, "graph", "ann").turn(turn.id).result())
    assert (response.output, ran) == (undisturbed, [4, 5, 6, 7])


@pytest.mark.parametrize("take", [submitted, pytest.param(Conversation.send, marks=pytest.mark.soak)])
async def test_answer_to_an_ask_resumes_from_the_differences(there, undisturbed, ran, take):
    chat = await filled(there, editor(lambda: ask("Go on?"), ran))
    (request,) = (await take(chat, "Edit")).requests
    assert ((await take(chat, answers={request.id: "Yes"})).output, ran) == (undisturbed, [4, 5, 6, 7])


async def test_state_at_an_interrupt_has_no_ranges(there, undisturbed, logged):
    states = []

    class Watched(LangGraphAdapter):
        async def run(self, turn):
            states.append(turn.state)
            return await super().run(turn)

    async def pause():
        interrupt("Go on?")

    chat = await filled(there, editor(pause, []), adapter=Watched)
    (request,) = (await submitted(chat, "Edit")).requests
    assert (await submitted(chat, answers={request.id: "Yes"})).output == undisturbed
    assert (has_ranges(logged), has_ranges(states)) == (True, False)


async def test_kept_failure_has_the_edits_of_its_finished_nodes(there, undisturbed, ran):
    chat = await filled(there, editor(failing_once(), ran), keep_failed=True)
    turn = await chat.submit("Edit", retry=Retry(attempts=1))
    with pytest.raises(ConnectionError):
        await within(turn.result())
    output = (await submitted(chat, "Go on")).output
    assert (output["files"], output["whole"], ran) == (undisturbed["files"], undisturbed["whole"], [4, 5, 6, 7])


async def test_differences_outlast_a_migrate_that_moves_the_states_bytes(cluster, store, there, undisturbed):
    def migrate(state, version):
        return {**state, "whole": {name: f"Migrated: {text}" for name, text in state["whole"].items()}}

    graph = editor(lambda: ask("Go on?"), [])
    (request,) = (await submitted(await filled(there, graph), "Edit")).requests
    await there.close()
    successor = await cluster.host(state=store)
    await host(successor, graph, name="graph", version=2, migrate=migrate)
    chat = Conversation(successor, "graph", "ann")
    assert (await chat.send(answers={request.id: "Yes"})).output == undisturbed


@dataclass
class Draft:
    text: str


async def test_worker_does_not_retain_what_each_node_has_returned(hosted):
    drafts = []

    def write(state):
        drafts.append(weakref.ref(draft := Draft("text")))
        return {"draft": draft}

    nodes = dict.fromkeys("abcde", write) | {"last": lambda _: {"draft": drafts[0]() is None}}
    chat = await hosted(chain(TypedDict("Drafts", {"draft": Any}), **nodes))
    assert (await chat.send(data={"draft": ""})).output == {"draft": True}


async def test_long_list_of_the_last_turn_is_not_reused_after_a_rollback(hosted):
    def echo(state):
        texts = [message.content for message in state["messages"]]
        return {"messages": [*[AIMessage("-") for _ in range(40)], AIMessage(" ".join(texts[::42]))]}

    chat = await hosted(chain(MessagesState, echo=echo))
    await chat.send("one")
    second = await chat.submit("two")
    await within(second.result())
    assert (await chat.send("three", replaces=second.id)).text == "one three"
    assert (await chat.send("four")).text == "one three four"


async def test_change_in_place_to_a_long_list_of_an_earlier_turn_is_stored(hosted):
    def mark(state):
        state["messages"][0].content += "!"
        return {"messages": [*[AIMessage("-") for _ in range(40)], AIMessage(state["messages"][0].content)]}

    chat = await hosted(chain(MessagesState, mark=mark))
    assert [(await chat.send("Hi")).text for _ in range(3)] == ["Hi!", "Hi!!", "Hi!!!"]
