"""The run that resumes an interrupt finds ``runtime.context`` as the exchange has left it."""

from dataclasses import dataclass, field

import pytest
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import MessagesState
from langgraph.types import Command, interrupt

from tests.integration.langgraph.graphs import chain
from zmqagents import SerializationError

pytestmark = pytest.mark.integration


@dataclass
class Shop:
    cart: list = field(default_factory=list)
    balance: int = 100


def add(state, runtime):
    runtime.context.cart.append("tea")
    runtime.context.balance -= 1


def confirm(state):
    interrupt("Sure?")


def order(state, runtime):
    return {"messages": [("ai", f"{runtime.context.cart} {runtime.context.balance}")]}


async def confirmed(chat):
    response = await chat.send("Buy")
    while response.requests:
        response = await chat.send(answers={response.requests[0].id: "yes"})
    return response.text


async def test_changes_last_for_the_exchange_as_unhosted_and_no_longer(hosted):
    graph = chain(MessagesState, {"checkpointer": InMemorySaver()}, a=add, b=confirm, c=add, d=confirm, e=order)
    context = Shop()
    for given in ({"messages": "Buy"}, Command(resume="yes"), Command(resume="yes")):
        unhosted = await graph.ainvoke(given, {"configurable": {"thread_id": "ann"}}, context=context)
    chat = await hosted(graph, options=lambda turn: {"context": Shop()})
    assert await confirmed(chat) == await confirmed(chat) == unhosted["messages"][-1].text == "['tea', 'tea'] 98"


async def test_value_that_options_has_loaded_afresh_prevails(hosted):
    balances = iter([100, 5])
    graph = chain(MessagesState, a=add, b=confirm, c=order)
    assert (
        await confirmed(await hosted(graph, options=lambda turn: {"context": Shop([], next(balances))})) == "['tea'] 5"
    )


async def test_shared_context_is_not_changed_again(hosted):
    shop = Shop()
    chat = await hosted(chain(MessagesState, a=add, b=confirm, c=order), options=lambda turn: {"context": shop})
    [request] = (await chat.send("Buy")).requests
    shop.cart.clear()
    assert (await chat.send(answers={request.id: "yes"})).text == "[] 99"


async def test_change_that_cannot_be_stored_fails_before_the_request_opens(hosted):
    class Article:
        def __init__(self):
            self.name = "tea"

    graph = chain(MessagesState, a=lambda state, runtime: runtime.context.cart.append(Article()), b=confirm)
    chat = await hosted(graph, options=lambda turn: {"context": Shop()})
    with pytest.raises(SerializationError, match=r"context\.cart can't be stored"):
        await chat.send("Buy")
