"""A replay that would lack a finished tool's data stops before it acts. One that lacks only a client goes on."""

import asyncio
from collections import defaultdict
from dataclasses import dataclass, make_dataclass
from types import SimpleNamespace

import agents
import httpx
import pytest
from agent_framework import FunctionInvocationContext, Message, WorkflowBuilder, WorkflowContext, executor
from langgraph.runtime import Runtime
from pydantic_ai import RunContext

from tests.differential.location.frameworks import build
from tests.integration.conversations.functions.clerks import difference_of, failing_once, outcome_of, submitted
from tests.integration.conversations.test_finished_tools import RETRY, framework_agent, pydantic_agent, retried
from tests.integration.langgraph.graphs import chain
from tests.support.clusters import within
from zmqagents import JobError, JobFailedError
from zmqagents.conversations import Conversation, ask, host, recorded
from zmqagents.conversations.replay.values import MAX_ITEMS

pytestmark = pytest.mark.integration


class Item:
    """Neither a dataclass nor a model, so it can't be stored."""

    def __init__(self):
        self.tags = []


@dataclass
class Table:
    rows: list


class Deps:
    count = 0

    def __init__(self):
        self.cart, self.item, self.clients, self.client, self.totals = [], Item(), {}, None, None


def large_deps():
    return SimpleNamespace(numbers=[0] * MAX_ITEMS)


def changing(change):
    async def edit(ctx: RunContext) -> str:
        change(ctx.deps)
        return "done"

    return edit


async def add_item(ctx: RunContext) -> str:
    ctx.deps.cart.append(Item())
    return "added"


@pytest.mark.parametrize(
    ("new_deps", "change"),
    [
        (Deps, lambda deps: deps.cart.append(Item())),
        (Deps, lambda deps: deps.item.tags.append("gift")),
        (Deps, lambda deps: setattr(deps, "item", Item())),
        (Deps, lambda deps: setattr(deps, "totals", defaultdict(lambda: 1))),
        (Deps, lambda deps: deps.cart.extend([0] * MAX_ITEMS)),
        (Deps, lambda deps: setattr(deps, "totals", Table([0] * MAX_ITEMS))),
        (large_deps, lambda deps: deps.numbers.append(1)),
    ],
    ids=["appended", "inside", "replaced", "factory", "grown too large", "large record", "too large"],
)
async def test_retry_stops_if_it_lacks_data(there, new_deps, change):
    with pytest.raises(JobFailedError, match=r"change of deps.\w+ is not made again"):
        await retried(there, pydantic_agent(changing(change)), options=lambda _: {"deps": new_deps()})


@pytest.mark.parametrize(
    ("new_deps", "change"),
    [
        (Deps, lambda deps: setattr(deps, "client", httpx.AsyncClient())),
        (Deps, lambda deps: setattr(deps, "client", Item())),
        (Deps, lambda deps: deps.clients.update(bank=httpx.AsyncClient())),
        (Deps, lambda deps: deps.clients.update(bank=asyncio.Lock())),
        (Deps, lambda deps: setattr(deps.item, "connection", httpx.AsyncClient())),
        (large_deps, lambda _: None),
    ],
    ids=["client", "simple client", "cached client", "cached lock", "connection", "large and unchanged"],
)
async def test_retry_goes_on_if_it_lacks_no_data(there, new_deps, change):
    text, _ = await retried(there, pydantic_agent(changing(change)), options=lambda _: {"deps": new_deps()})
    assert text == "done"


async def test_retry_stops_if_a_deploy_has_changed_the_class_of_its_data(there, monkeypatch):
    seen = []

    def options(_turn):
        if seen:
            monkeypatch.setitem(globals(), "Table", make_dataclass("Table", ["lines"]))
        seen.append(Deps())
        return {"deps": seen[-1]}

    with pytest.raises(JobFailedError, match="its fields have changed"):
        await retried(there, pydantic_agent(changing(lambda deps: deps.cart.append(Table([])))), options=options)


async def test_retry_goes_on_if_the_changed_object_has_survived(there):
    deps = Deps()
    assert await retried(there, pydantic_agent(add_item), options=lambda _: {"deps": deps}) == ("added", "")


async def test_retry_goes_on_if_it_loads_the_changed_data_afresh(there):
    saved = []

    def tag(deps):
        deps.item.tags.append("gift")
        saved.append("gift")

    def options(_turn):
        deps = Deps()
        deps.item.tags += saved
        return {"deps": deps}

    assert (await retried(there, pydantic_agent(changing(tag)), options=options))[0] == "done"


async def test_change_of_an_attribute_whose_default_is_in_the_class_is_made_again(there):
    seen = []

    def options(_turn):
        seen.append(Deps())
        return {"deps": seen[-1]}

    await retried(there, pydantic_agent(changing(lambda deps: setattr(deps, "count", 1))), options=options)
    assert [deps.count for deps in seen] == [1, 1]


async def test_answer_stops_before_the_approved_tool_orders_an_empty_cart(there):
    orders = []

    async def order(ctx: RunContext) -> None:
        await ask("Order?", kind="approval")
        orders.append(len(ctx.deps.cart))

    await host(there, pydantic_agent(add_item, order, failures=0), name="shop", options=lambda _: {"deps": Deps()})
    chat = Conversation(there, "shop", "ann")
    (request,) = (await chat.send("Order")).requests
    with pytest.raises(JobError, match=r"deps\.cart is not made again"):
        await chat.send(answers={request.id: True})
    turn = await chat.answer({request.id: True})
    with pytest.raises(JobFailedError, match=r"deps\.cart is not made again"):
        await within(turn.result())
    assert orders == []
    await turn.resume(changed="keep")
    await within(turn.result())
    assert orders == [0]


async def test_job_is_blocked_if_a_context_lacks_data(there):
    fail = failing_once()

    async def add(ctx: agents.RunContextWrapper[Deps]) -> None:
        ctx.context.cart.append(Item())

    async def handle():
        await recorded("shop", lambda: agents.Runner.run(agent, "Go", context=Deps()))
        fail()

    agent, _ = build("openai_agents", add, "Done")
    job = await submitted(there, handle)
    assert "context.cart is not made again" in await difference_of(job)
    await job.resume(changed="keep")
    assert "context.cart is not made again" in (await outcome_of(job))[1][0]


async def test_graph_stops_if_its_context_lacks_data(there):
    fail = failing_once(ConnectionError)

    async def add(state, runtime: Runtime):
        runtime.context.cart.append(Item())

    await host(there, chain(add=add, order=lambda _: fail()), name="shop", options=lambda _: {"context": Deps()})
    turn = await Conversation(there, "shop", "ann").submit(data={"notes": []}, retry=RETRY)
    with pytest.raises(JobFailedError, match=r"context\.cart is not made again"):
        await within(turn.result())


@pytest.mark.filterwarnings("ignore:AgentSession state value")
@pytest.mark.parametrize("place", ["session", "argument"])
async def test_agent_framework_stops_if_it_lacks_data(there, place):
    async def add(context: FunctionInvocationContext) -> str:
        (context.session.state if place == "session" else context.kwargs["shop"])["cart"] = [Item()]
        return "added"

    with pytest.raises(JobFailedError, match=r"'cart'.* is not made again"):
        await retried(there, framework_agent(add), options=lambda _: {"function_invocation_kwargs": {"shop": {}}})


async def test_executor_whose_message_cannot_be_stored_does_not_run_twice(there):
    payments, fail = [], failing_once(ConnectionError)

    @executor
    async def pay(messages: list[Message], ctx: WorkflowContext[Item]) -> None:
        payments.append(7)
        await ctx.send_message(Item())

    @executor
    async def ship(item: Item, ctx: WorkflowContext) -> None:
        fail()

    with pytest.raises(JobFailedError, match="runs again: what it has sent can't be stored"):
        await retried(there, lambda: WorkflowBuilder(start_executor=pay).add_edge(pay, ship).build().as_agent())
    assert payments == [7]
