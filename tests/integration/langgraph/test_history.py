"""Which of the texts that a graph's models and nodes produce enter the history."""

import asyncio
import operator
from dataclasses import replace
from typing import Annotated, TypedDict

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import (
    PIIMiddleware,
    SummarizationMiddleware,
    after_agent,
    after_model,
    before_model,
    wrap_model_call,
    wrap_tool_call,
)
from langchain_core.language_models import FakeListChatModel
from langchain_core.messages import AIMessage, HumanMessage, RemoveMessage
from langchain_core.tools import tool
from langgraph.func import entrypoint
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.graph.message import REMOVE_ALL_MESSAGES
from langgraph.types import RetryPolicy, interrupt

from tests.integration.conversations.histories import dialogue, outlines, recorded
from tests.integration.langgraph.graphs import Model, calling, chain, refund, retried
from tests.support.clusters import within
from zmqagents import Retry
from zmqagents.conversations import ask
from zmqagents.langgraph import LangGraphAdapter

pytestmark = pytest.mark.integration

REFUNDING = ["At once.", "refund: refunded 7"]


def saying(*texts, **options):
    return FakeListChatModel(responses=list(texts), **options)


def speaker(model):
    async def speak(state):
        return {"messages": [await model.ainvoke("Go")]}

    return speak


def writer(text):
    return lambda _: {"messages": [("ai", text)]}


def thinker(text, then=None, **options):
    """A node that calls a model, writes nothing, and perhaps awaits ``then``."""

    async def think(state):
        await saying(text, **options).ainvoke("Go")
        if then is not None:
            await then(state)

    return think


def clerk(*middleware, last="Noted."):
    first = AIMessage("At once.", tool_calls=calling("refund", order=7).tool_calls)
    return create_agent(Model(responses=[first, AIMessage(last)]), [refund], middleware=middleware)


def failing_once():
    failures = [ConnectionError()]

    def fail(state):
        if failures:
            raise failures.pop()

    return fail


@wrap_tool_call
async def redact_result(request, handler):
    return (await handler(request)).model_copy(update={"content": "[redacted]"})


async def refuse_answer(state):
    await clerk(last="Secret").ainvoke(state)
    return {"messages": [("ai", "No.")]}


def redact_all(state):
    return {"messages": [AIMessage("[redacted]", id=one.id) for one in state["messages"] if one.type == "ai"]}


async def summarize_without_removals(state):
    await saying("Summary").ainvoke("Go")
    return {"messages": []}


@pytest.mark.parametrize(
    ("make", "expected"),
    [
        (lambda: clerk(redact_result), ["At once.", "[redacted]", "Noted."]),
        (lambda: chain(MessagesState, guard=refuse_answer), ["refunded 7", "No."]),
        (lambda: chain(MessagesState, a=writer("A"), b=writer("B"), guard=redact_all), ["[redacted]"] * 2),
        (lambda: chain(MessagesState, a=writer("A"), summary=summarize_without_removals), ["A"]),
    ],
)
async def test_history_has_what_a_node_writes_instead_of_what_it_has_got(hosted, make, expected):
    chat = await hosted(make())
    await chat.send("Go")
    assert [one.text or one.result for one in (await chat.history())[-1].messages] == expected


async def test_node_with_its_own_loop_keeps_its_tool_call_but_only_the_text_that_it_writes(hosted):
    async def serve(state):
        await saying("At once.").ainvoke("Go")
        await tool(refund).ainvoke({"order": 7})
        return {"messages": [await saying("Noted.").ainvoke("Go")]}

    chat = await hosted(chain(MessagesState, serve=serve))
    await chat.send("Go")
    assert [one.text or one.name for one in (await chat.history())[-1].messages] == ["refund", "Noted."]


async def test_messages_of_nodes_and_subgraphs_are_recorded_once_with_their_speakers(hosted):
    desk = chain(MessagesState, greet=writer("Hello"), advise=speaker(saying("Buy")), fail=failing_once())
    chat = await hosted(chain(MessagesState, desk=desk, echo=lambda state: state, leave=writer("Bye")))
    for take_turn in (retried, recorded):
        await take_turn(chat, "Go")
        assert await dialogue(chat) == [("desk/greet", "Hello"), ("desk/advise", "Buy"), ("leave", "Bye")]


async def test_concurrent_speakers_are_not_mixed(hosted):
    graph = StateGraph(MessagesState)
    for name in ("pro", "con"):
        graph.add_node(name, speaker(saying(name * 5, sleep=0.001))).add_edge(START, name)
    chat = await hosted(graph.compile())
    await recorded(chat)
    assert sorted(await dialogue(chat)) == [("con", "con" * 5), ("pro", "pro" * 5)]


def with_secret(then):
    desk = chain(MessagesState, greet=writer("Hello"), think=speaker(saying("PIN 1", tags=["nostream"])), then=then)
    return chain(MessagesState, desk=desk, leave=writer("Bye"))


async def test_written_message_of_a_hidden_model_is_recorded_with_or_without_a_retry(hosted):
    chat = await hosted(with_secret(failing_once()))
    await retried(chat, "Go")
    await recorded(chat)
    assert await outlines(chat) == [["Hello", "PIN 1", "Bye"]] * 2


async def test_messages_of_a_paused_subgraph_are_recorded_once(hosted):
    chat = await hosted(with_secret(lambda _: interrupt("Sure?") and None))
    [request] = (await chat.send("Go")).requests
    await chat.send(answers={request.id: "Yes"})
    assert await outlines(chat) == [["Hello", "PIN 1"], ["Bye"]]


async def test_broken_stream_before_a_fallback_is_not_recorded(hosted):
    model = saying("Broken", error_on_chunk_number=3).with_fallbacks([saying("Whole")])
    assert await recorded(await hosted(chain(MessagesState, a=speaker(model), b=writer("Bye")))) == ["Whole", "Bye"]


async def test_failed_try_of_a_retry_policy_is_not_recorded(hosted):
    speak, fail = speaker(saying("First", "Second")), failing_once()

    async def flaky(state):
        update = await speak(state)
        fail(state)
        return update

    graph = StateGraph(MessagesState).add_node(flaky, retry_policy=RetryPolicy(initial_interval=0, jitter=False))
    assert await recorded(await hosted(graph.add_edge(START, "flaky").compile())) == ["Second"]


@after_agent
def edit_in_place(state, runtime):
    state["messages"][-1].content = "Sorry."


@after_agent
async def ask_a_judge(state, runtime):
    if (await saying("UNSAFE").ainvoke("Is it safe?")).text == "UNSAFE":
        state["messages"][-1].content = "Sorry."


@after_model
def replace_by_id(state, runtime):
    last = state["messages"][-1]
    return {"messages": [AIMessage("Sorry.", id=last.id)]} if "@" in last.text else None


@after_model
def remove(state, runtime):
    last = state["messages"][-1]
    return {"messages": [RemoveMessage(last.id)]} if "@" in last.text else None


@wrap_model_call
async def replace_response(request, handler):
    response = await handler(request)
    return AIMessage("Sorry.") if "@" in response.result[0].text else response


@pytest.mark.parametrize(
    "guardrail", [edit_in_place, ask_a_judge, replace_by_id, replace_response], ids=lambda one: one.name
)
async def test_text_that_a_guardrail_has_replaced_is_not_recorded(hosted, guardrail):
    assert await recorded(await hosted(clerk(guardrail, last="Ask bob@example.com"))) == [*REFUNDING, "Sorry."]


async def test_text_that_a_guardrail_has_removed_is_not_recorded(hosted):
    assert await recorded(await hosted(create_agent(saying("Ask bob@example.com"), middleware=[remove]))) == []


async def test_personal_data_that_middleware_redacts_is_not_recorded(hosted):
    pytest.importorskip("langchain", minversion="1.7")  # whose PIIMiddleware sets nostream

    def owner() -> str:
        """Finds the owner."""
        return "bob@example.com"

    model = Model(responses=[calling("owner"), AIMessage("Ask bob@example.com")])
    agent = create_agent(
        model, [owner], middleware=[PIIMiddleware("email", apply_to_output=True, apply_to_tool_results=True)]
    )
    assert await recorded(await hosted(agent)) == ["owner: None", "Ask [REDACTED_EMAIL]"]


@before_model
def trim(state, runtime):
    return {"messages": [RemoveMessage(REMOVE_ALL_MESSAGES), *state["messages"][-1:]]}


@after_model
def delete_old(state, runtime):
    return {"messages": [RemoveMessage(one.id) for one in state["messages"][:-1]]}


SUMMARIZE = SummarizationMiddleware(saying("A summary"), trigger=("messages", 3), keep=("messages", 2))


@pytest.mark.parametrize("middleware", [trim, delete_old, SUMMARIZE], ids=lambda one: one.name)
async def test_shortening_the_prompt_neither_removes_nor_adds_a_message(hosted, middleware):
    assert await recorded(await hosted(clerk(middleware))) == [*REFUNDING, "Noted."]


# -- what messages has gained ------------------------------------------------------------------------------------------


class Appended(TypedDict):
    messages: Annotated[list, operator.add]


class Question(TypedDict):
    question: str


class Quiz(MessagesState):
    question: str


async def triage(state):
    await thinker("billing", tags=["nostream"])(state)
    return {"messages": [("ai", "Ticket 42")]}


def removing(start, stop=None, *added):
    return lambda state: {"messages": [*(RemoveMessage(one.id) for one in state["messages"][start:stop]), *added]}


def report(state):
    return {"messages": [HumanMessage("Found", name="scout"), HumanMessage("Go on"), ("system", "Be brief")]}


@pytest.mark.parametrize(
    ("nodes", "expected"),
    [
        pytest.param([thinker("{}"), speaker(saying("A")), thinker("yes")], ["A"], id="router and grader"),
        pytest.param([triage, writer("A")], ["Ticket 42", "A"], id="hidden router"),
        pytest.param([report, writer("A")], ["Found", "A"], id="named human"),
        pytest.param([speaker(saying("PIN")), removing(0, None, ("ai", "No"))], ["No"], id="removed with its prompt"),
        pytest.param([writer("A"), writer("B"), removing(0, -1), writer("C")], ["A", "B", "C"], id="trimmed"),
        pytest.param([writer("A"), writer("B"), removing(0)], ["A", "B"], id="cleared"),
    ],
)
async def test_texts_are_the_gained_messages_with_or_without_a_retry(hosted, nodes, expected):
    named = {f"node{number}": node for number, node in enumerate([*nodes, failing_once()])}
    chat = await hosted(chain(MessagesState, **named))
    await retried(chat, "Go")
    await recorded(chat)
    assert await outlines(chat) == [expected] * 2


async def test_messages_without_ids_may_repeat_a_text_and_keep_their_speakers(hosted):
    chat = await hosted(chain(Appended, a=writer("OK"), b=writer("OK"), fail=failing_once()))
    for take_turn in (retried, recorded):
        await take_turn(chat, "Go")
        assert await dialogue(chat) == [("a", "OK"), ("b", "OK")]


async def test_first_message_counts_although_neither_the_input_nor_the_output_has_messages(hosted):
    graph = StateGraph(Quiz, input_schema=Question, output_schema=Question)
    graph.add_sequence([("a", writer("A")), ("grade", thinker("yes"))]).add_edge(START, "a")
    assert await recorded(await hosted(graph.compile()), "", data={"question": "Why?"}) == ["A"]


async def test_messages_that_the_input_imports_are_not_recorded(hosted):
    class Importing(LangGraphAdapter):
        def input_of(self, turn):
            return {"messages": [("ai", "Long ago"), ("human", turn.input.text)]}

    chat = await hosted(chain(MessagesState, a=writer("A"), b=writer("B"), fail=failing_once()), adapter=Importing)
    await retried(chat, "Go")
    assert await outlines(chat) == [["A", "B"]]


async def test_result_of_a_tool_that_returns_directly_is_a_text(hosted):
    first = AIMessage("At once.", tool_calls=calling("refund", order=7).tool_calls)
    agent = create_agent(Model(responses=[first]), [tool(refund, return_direct=True)])
    assert await recorded(await hosted(agent)) == [*REFUNDING, "refunded 7"]


# -- graphs that answer elsewhere --------------------------------------------------------------------------------------


@pytest.mark.parametrize(("converted", "expected"), [("Card ****", ["Card ****"]), ("", ["Hm"])])
async def test_converted_response_is_the_only_text_unless_it_is_empty(hosted, converted, expected):
    class Masking(LangGraphAdapter):
        def response_of(self, values):
            return replace(super().response_of(values), text=converted)

    graph = chain(MessagesState, think=thinker("Hm"), answer=writer("Card 1234"))
    assert await recorded(await hosted(graph, adapter=Masking)) == expected


@pytest.mark.parametrize(("returned", "expected"), [("Done", ["Done"]), ({"report": 1}, ["Hm"])])
async def test_graph_without_messages_has_its_response_or_else_its_streamed_text(hosted, returned, expected):
    @entrypoint()
    async def main(text):
        await saying("Hm").ainvoke(text)
        return returned

    assert await recorded(await hosted(main)) == expected


async def test_keep_streamed_adds_what_models_have_streamed_but_no_private_message(hosted, caplog):
    async def consult(state):
        await chain(MessagesState, note=writer("Private")).ainvoke(state)

    graph = chain(MessagesState, greet=writer("Hello"), essay=thinker("Essay"), consult=consult)
    assert await recorded(await hosted(graph, keep_streamed=True)) == ["Hello", "Essay"]
    assert "keep_streamed" not in caplog.text


async def test_turn_that_loses_all_its_streamed_text_warns_once(hosted, caplog):
    chat = await hosted(chain(MessagesState, essay=thinker("Essay")))
    assert [await recorded(chat) for _ in range(2)] == [[], []]
    assert caplog.text.count("keep_streamed=True") == 1


# -- unfinished turns --------------------------------------------------------------------------------------------------


async def interrupting(state):
    interrupt("Sure?")


async def asking(state):
    await ask("Sure?")


async def answered(chat):
    [request] = (await chat.send("Go")).requests
    await chat.send(answers={request.id: "Yes"})


def desk_that(waits, options=None):
    """A graph whose subgraph gets an example, routes, greets, streams a draft, and then waits."""
    nodes = {"route": thinker("{}"), "greet": writer("Hello"), "draft": thinker("Draft", waits), "end": writer("Done")}
    inner = chain(MessagesState, options, **nodes)

    async def desk(state):
        output = await inner.ainvoke({"messages": [AIMessage("Example", id="example")]})
        return {"messages": output["messages"][-2:]}

    return chain(MessagesState, route=thinker("{}"), welcome=writer("Welcome"), desk=desk, leave=writer("Bye"))


@pytest.mark.parametrize("waits", [interrupting, asking])
@pytest.mark.parametrize("checkpointer", [None, True])
async def test_paused_turn_has_the_texts_before_its_question_and_the_answer_has_the_rest(hosted, waits, checkpointer):
    chat = await hosted(desk_that(waits, {"checkpointer": checkpointer}))
    await answered(chat)
    await answered(chat)
    assert await outlines(chat) == [["Welcome", "Hello", "Draft"], ["Done", "Bye"]] * 2


@pytest.mark.parametrize("waits", [interrupting, asking])
async def test_message_of_a_node_beside_the_one_that_asks_is_recorded_once(hosted, waits):
    graph = StateGraph(MessagesState).add_node("wait", waits).add_node("greet", writer("Hello"))
    graph.add_node("fail", failing_once()).add_node("leave", writer("Bye"))
    graph.add_edge(START, "wait").add_edge(START, "greet").add_edge("wait", "leave").add_edge("leave", "fail")
    chat = await hosted(graph.compile())
    [request] = (await chat.send("Go")).requests
    await retried(chat, answers={request.id: "Yes"})
    assert await outlines(chat) == [["Hello"], ["Bye"]]


async def test_node_that_interrupts_twice_has_each_streamed_text_once(hosted):
    async def draft_twice(state):
        await thinker("Draft", interrupting)(state)
        await thinker("Better")(state)
        interrupt("Really?")

    chat = await hosted(chain(MessagesState, draft=draft_twice))
    await answered(chat)
    assert await outlines(chat) == [["Draft"], ["Better"]]


async def test_stopped_turn_has_the_texts_of_its_unfinished_work(hosted):
    is_waiting = asyncio.Event()

    async def wait(state):
        is_waiting.set()
        await asyncio.Event().wait()

    chat = await hosted(desk_that(wait))
    turn = await chat.submit("Go")
    await within(is_waiting.wait())
    await within(turn.cancel(keep=True))
    assert await outlines(chat) == [["Welcome", "Hello", "Draft"]]


async def test_stop_does_not_show_clients_an_answer_that_its_guardrail_has_yet_to_check(hosted):
    is_checking = asyncio.Event()

    async def guard(state):
        is_checking.set()
        await asyncio.Event().wait()

    hidden = speaker(saying("Unchecked", tags=["nostream"]))
    chat = await hosted(chain(MessagesState, greet=speaker(saying("Hello")), answer=hidden, guard=guard))
    turn = await chat.submit("Go")
    await within(is_checking.wait())
    await within(turn.cancel(keep=True))
    messages = (await chat.history())[-1].messages
    assert [(one.text, one.internal) for one in messages] == [("Hello", False), ("Unchecked", True)]


async def test_failed_turn_that_is_kept_has_the_messages_of_its_finished_nodes(hosted):
    async def fail(state):
        raise ConnectionError

    chat = await hosted(desk_that(fail))
    turn = await chat.submit("Go", retry=Retry(attempts=1))
    with pytest.raises(ConnectionError):
        await within(turn.result())
    await within(turn.cancel(keep=True))
    assert await dialogue(chat) == [("welcome", "Welcome"), ("desk/greet", "Hello")]
