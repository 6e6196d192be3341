"""A value for ``interrupt`` that changes in every run fails its turn, unless ``bind_answers`` is False."""

import asyncio
import itertools

import pytest
from langchain_core.tools import tool
from langgraph.func import task
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.types import Send, interrupt

from tests.integration.conversations.plain import PlainAdapter, PlainAgent, echo
from tests.integration.langgraph.graphs import chain
from tests.integration.langgraph.test_reruns import Race, answered, finished, with_calls
from tests.support.clusters import within
from zmqagents import ConfigError, QuestionChangedError, Retry
from zmqagents.conversations import Conversation, host
from zmqagents.langgraph.questions import MAX_CONCURRENT_MISSES

pytestmark = pytest.mark.integration

SHAPES = ["sequence", "sends", "subgraphs", "tasks", "tool node"]


def graph_of(node):
    return chain(MessagesState, node=node)


def sending(node, items):
    builder = StateGraph(MessagesState).add_node("node", node)
    return builder.add_conditional_edges(START, lambda _: [Send("node", item) for item in items]).compile()


def item_of(request):
    return request.text[0]


class Desk:
    """Asks about the items "a" and "b", in new words each time."""

    def __init__(self):
        self.answers = set()
        self.race = Race("a")
        self._wordings = itertools.count()

    async def confirm(self, item: str):
        """Asks."""
        self.answers.add((item, interrupt(f"{item}, in wording {next(self._wordings)}?")))

    def graph(self, shape):
        async def confirm_note(state):
            await self.confirm(state["notes"][0])

        @task
        async def confirm_in_task(item):
            await self.confirm(item)

        async def branch(item):
            await self.race.look_up(item)
            if shape == "subgraphs":
                return await chain(confirm=confirm_note).ainvoke({"notes": [item]})
            return await (confirm_in_task if shape == "tasks" else self.confirm)(item)

        async def gather(state):
            for outcome in await asyncio.gather(*map(branch, "ab"), return_exceptions=True):
                if isinstance(outcome, Exception):
                    raise outcome

        async def sequence(state):
            for item in "ab":
                await self.confirm(item)

        if shape == "tool node":
            return with_calls(ToolNode([self.confirm]), *(("confirm", {"item": item}) for item in "ab"))
        if shape == "sends":
            return sending(self.confirm, "ab")
        return graph_of(sequence if shape == "sequence" else gather)


@pytest.mark.parametrize("way", ["call", "job"])
@pytest.mark.parametrize("source", ["function", "tool"])
async def test_price_that_changes_twice_fails_once_and_is_paid_across_restarts(cluster, store, ran, way, source):
    prices = iter([10, 11, 12, 13, 13])
    quote = tool("quote", description="Quotes.")(lambda: next(prices))

    def pay(state):
        price = quote.invoke({}) if source == "tool" else next(prices)
        ran.append((price, interrupt(f"Pay {price}?")))

    async def turn_on_new_host(**given):
        runtime = await cluster.host(state=store)
        await host(runtime, graph_of(pay), name="graph")
        chat = Conversation(runtime, "graph", "ann")
        try:
            turn = chat.send(**given) if way == "call" else (await chat.submit(**given, retry=Retry())).result()
            return (await within(turn)).requests
        finally:
            await runtime.stop()

    [first] = await turn_on_new_host(text="Buy.")
    [second] = await turn_on_new_host(answers={first.id: True})
    with pytest.raises(QuestionChangedError, match=r"'node 1'.*@task, or pass bind_answers=False"):
        await turn_on_new_host(answers={second.id: True})
    [third] = await turn_on_new_host(answers={second.id: True})
    assert (third.text, ran) == ("Pay 13?", [])
    assert await turn_on_new_host(answers={third.id: True}) == ()
    assert ran == [(13, True)]


@pytest.mark.parametrize("shape", SHAPES)
async def test_second_changed_value_fails_the_turn_and_any_next_answer_asks_anew(hosted, shape):
    desk = Desk()
    chat = await hosted(desk.graph(shape))
    response, _ = await answered(chat, await chat.send("Go."), "yes")
    with pytest.raises(QuestionChangedError, match="pass bind_answers=False"):
        await answered(chat, response, "yes")
    anew, _ = await answered(chat, response, "no")
    assert anew.requests[0].text != response.requests[0].text
    assert not desk.answers


async def test_changes_with_an_accepted_answer_between_them_fail_nothing(hosted):
    prices = iter([1, 2, 2, 3, 3])
    chat = await hosted(graph_of(lambda _: {"messages": [interrupt(str(next(prices, 3))), interrupt("Sure?")]}))
    _, shown = await finished(chat, await chat.send("Go."), "yes")
    assert shown == ["1", "2", "Sure?", "3", "Sure?"]


async def test_failure_waits_for_a_turn_that_has_acted_on_no_answer(hosted, ran):
    wordings = itertools.count()

    def node(item):
        ran.append([interrupt("Pay?"), interrupt("Sure?")] if item == "a" else interrupt(next(wordings)))

    chat = await hosted(sending(node, "ab"))
    response = await chat.send("Go.")
    for _ in range(2):
        response, _ = await answered(chat, response, True)
    with pytest.raises(QuestionChangedError):
        await answered(chat, response, True)
    await answered(chat, response, True)
    assert ran == [[True, True]]


@pytest.mark.parametrize("way", ["call", "job"])
async def test_task_that_finishes_in_the_failed_turn_is_not_repeated(hosted, ran, way):
    prices = itertools.count(10)

    @task
    def reserve():
        ran.append("reserved")

    def pay(state):
        if (price := next(prices)) >= 12:
            reserve().result()
        interrupt(price)

    chat = await hosted(graph_of(pay))
    response, _ = await answered(chat, await chat.send("Go."), True)
    with pytest.raises(QuestionChangedError):
        await (chat.send(answers={response.requests[0].id: True}) if way == "call" else answered(chat, response, True))
    response, _ = await answered(chat, response, True)
    assert (response.requests[0].arguments, ran) == (13, ["reserved"])


async def test_unchanged_concurrent_questions_that_overtake_each_other_fail_nothing(hosted, ran):
    leaders, items = itertools.count(), range(MAX_CONCURRENT_MISSES)

    async def confirm(item):
        return interrupt(str(item))

    async def node(state):
        leader = next(leaders)
        ran.extend(await asyncio.gather(*map(confirm, [leader] if leader in items else items)))

    chat = await hosted(graph_of(node))
    _, shown = await finished(chat, await chat.send("Go."), item_of)
    assert shown == ran == list(map(str, items))


@pytest.mark.parametrize("bind_answers", [True, False])
async def test_changing_questions_of_concurrent_branches_get_no_answer_and_fail(hosted, bind_answers):
    desk = Desk()
    chat = await hosted(desk.graph("gather"), bind_answers=bind_answers)
    with pytest.raises(QuestionChangedError, match=r"@task.*own tasks and threads"):
        await finished(chat, await chat.send("Go."), item_of)
    assert not desk.answers


@pytest.mark.parametrize("shape", SHAPES)
async def test_unbound_answer_goes_to_the_question_in_its_place(hosted, shape):
    desk = Desk()
    chat = await hosted(desk.graph(shape), bind_answers=False)
    _, shown = await finished(chat, await chat.send("Go."), item_of, before=lambda: desk.race.restart("b"))
    assert (desk.answers, len(shown)) == ({("a", "a"), ("b", "b")}, 2)


async def test_unbound_answer_skips_a_concurrent_task_whose_arguments_have_changed(hosted, ran):
    drafts = iter([["a1", "b1"], ["b2", "a2"]])

    @task
    async def review(draft):
        ran.append(interrupt(draft))

    async def branch(draft):
        await review(draft)

    async def node(state):
        await asyncio.gather(*map(branch, next(drafts)))

    chat = await hosted(graph_of(node), bind_answers=False)
    response, _ = await answered(chat, await chat.send("Go."), item_of)
    assert (bool(response.requests), ran) == (True, [])


async def test_unbound_answer_resumes_a_subgraph_whose_input_has_changed(hosted, ran):
    drafts, inner = itertools.count(), chain(review=lambda state: {"notes": [interrupt(state["notes"])]})
    chat = await hosted(graph_of(lambda _: ran.append(inner.invoke({"notes": [next(drafts)]}))), bind_answers=False)
    await answered(chat, await chat.send("Go."), "yes")
    assert ran == [{"notes": [0, "yes"]}]


async def test_unbound_option_takes_only_a_bool_and_a_graph(there):
    with pytest.raises(ConfigError, match=r"bind_answers=.*True or False"):
        await host(there, Desk().graph("sequence"), name="graph", bind_answers="no")
    with pytest.raises(ConfigError, match="bind_answers="):
        await host(there, PlainAgent(echo), adapter=PlainAdapter, bind_answers=False)
