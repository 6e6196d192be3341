"""An approved tool finds ``deps`` as its exchange has left them."""

import threading
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import pytest
from pydantic_ai import Agent, RunContext, Tool
from pydantic_ai.models.function import FunctionModel

from tests.integration.conversations.shops import as_job
from tests.integration.pydantic_ai.test_persisted_fields import Item, follow_script
from zmqagents import JobError, SerializationError
from zmqagents.conversations import Conversation, ask, host

pytestmark = pytest.mark.integration


@dataclass
class Deps:
    cart: list[Any] = field(default_factory=list)
    balance: int = 100
    service: Any = None


class Ledger:
    def __init__(self):
        self.entries = 0


async def host_shop(runtime, make_deps=Deps, **options):
    async def add(ctx: RunContext[Deps]) -> str:
        ctx.deps.cart.append(Item("tea"))
        ctx.deps.balance -= 1
        return "added"

    async def order(ctx: RunContext[Deps]) -> str:
        await add(ctx)
        return f"{[item.name for item in ctx.deps.cart]} {ctx.deps.balance}"

    async def wait() -> str:
        return await ask("Go on?")

    async def add_object(ctx: RunContext[Deps]) -> None:
        ctx.deps.cart.append(Ledger())

    async def book(ctx: RunContext[Deps]) -> None:
        ctx.deps.service.entries += 1

    tools = [add, wait, add_object, book, Tool(order, requires_approval=True)]
    agent = Agent(FunctionModel(follow_script), deps_type=Deps, tools=tools)
    await host(runtime, agent, name="shop", stream=False, options=lambda turn: {"deps": make_deps()}, **options)
    return Conversation(runtime, "shop", "ann")


async def approve(chat, response):
    return await as_job(chat, answers={request.id: True for request in response.requests})


async def test_changes_outlast_approvals_questions_and_a_restart_but_not_the_exchange(cluster, there, store):
    ann = await host_shop(there)
    response = await approve(ann, await approve(ann, await ann.send("add order wait order")))
    await there.stop()

    ann = await host_shop(
        await cluster.host(state=store), version=2, migrate=lambda state, _: {"messages": state["messages"]}
    )
    assert (await approve(ann, response)).text == "['tea', 'tea', 'tea'] 97"
    assert (await approve(ann, await ann.send("order"))).text == "['tea'] 99"


async def test_value_that_options_load_afresh_prevails(there):
    account = SimpleNamespace(balance=100)
    ann = await host_shop(there, lambda: Deps(balance=account.balance))
    response = await ann.send("add order")
    account.balance = 5
    assert (await approve(ann, response)).text == "['tea', 'tea'] 4"


async def test_shared_list_that_was_emptied_meanwhile_stays_empty(there):
    queue = []
    ann = await host_shop(there, lambda: Deps(queue))
    response = await ann.send("add order")
    queue.clear()
    assert (await approve(ann, response)).text == "['tea'] 98"


async def test_change_that_cannot_be_stored_fails_the_turn_before_its_request_opens(there):
    ann = await host_shop(there)
    with pytest.raises(SerializationError, match=r"change of deps\.cart can't be stored"):
        await ann.send("add_object order")
    assert (await ann.send("add_object add")).text == "added"


@pytest.mark.parametrize("service", [Ledger(), SimpleNamespace(entries=0, lock=threading.Lock())])
async def test_change_in_a_shared_service_does_not_stop_the_approval(there, service, caplog):
    ann = await host_shop(there, lambda: Deps(service=service))
    assert (await approve(ann, await ann.send("book order"))).text == "['tea'] 99"
    assert "deps.service" not in caplog.text


async def test_answer_stops_if_options_have_replaced_a_changed_object(there):
    ann = await host_shop(there, lambda: Deps(service=Ledger()))
    [request] = (await ann.send("book order")).requests
    with pytest.raises(JobError, match=r"deps\.service"):
        await ann.send(answers={request.id: True})
