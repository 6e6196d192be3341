"""``persisted_fields``: the parts of Pydantic AI's ``deps`` that outlast a turn."""

from __future__ import annotations

import asyncio
import json
from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal

import pytest
from pydantic import BaseModel, Field
from pydantic_ai import Agent, RunContext, Tool
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from tests.integration.conversations.plain import PlainAdapter, PlainAgent
from tests.integration.conversations.shops import as_job
from tests.support.clusters import within
from tests.support.sampling import kill_points
from zmqagents import ConfigError, SerializationError
from zmqagents.conversations import Conversation, ask, host
from zmqagents.conversations.persisted_fields import PersistedFields
from zmqagents.testing import crash_test, effect

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@dataclass
class Item:
    name: str
    price: Decimal = Decimal("1.50")


@dataclass
class Deps:
    cart: list[Item] = field(default_factory=list)
    visits: int = 0
    database: NotImported = None  # noqa: F821 - as under TYPE_CHECKING


def follow_script(messages, info):
    """Each word of the last message is a tool, and the response is the last result."""
    parts = [part for message in messages for part in message.parts]
    start = max(index for index, part in enumerate(parts) if part.part_kind == "user-prompt")
    results = [part.content for part in parts[start:] if part.part_kind == "tool-return"]
    tools = parts[start].content.split()[len(results) :]
    if tools[:1] == ["fail"]:
        raise ConnectionError
    return ModelResponse([ToolCallPart(tools[0], {}) if tools else TextPart(results[-1])])


def shop(has_begun=None):
    async def add(ctx: RunContext[Deps]) -> str:
        ctx.deps.cart.append(Item("tea"))
        return "added"

    async def visit(ctx: RunContext[Deps]) -> str:
        ctx.deps.visits += 1
        return "visited"

    async def show(ctx: RunContext[Deps]) -> str:
        return f"{sum(item.price for item in ctx.deps.cart)} after {ctx.deps.visits}"

    async def order(ctx: RunContext[Deps]) -> str:
        effect("order", len(ctx.deps.cart), key="order")
        return await show(ctx)

    async def wait() -> str:
        return await ask("Go on?")

    async def hang() -> None:
        has_begun.set()
        await asyncio.Event().wait()

    tools = [add, visit, show, wait, hang, Tool(order, requires_approval=True)]
    return Agent(FunctionModel(follow_script), deps_type=Deps, tools=tools)


async def host_shop(runtime, agent=None, **options):
    options = {"options": lambda turn: {"deps": Deps()}, "persisted_fields": ["cart"], **options}
    await host(runtime, agent or shop(), name="shop", stream=False, **options)
    return Conversation(runtime, "shop", "ann")


async def shown(chat):
    return (await chat.send("show")).text


async def test_listed_field_outlasts_turns_and_the_others_are_fresh(there):
    ann = await host_shop(there)
    await ann.send("add visit")
    await ann.send("add")
    assert (await shown(ann), await shown(Conversation(there, "shop", "bob"))) == ("3.00 after 0", "0 after 0")
    assert "tea" not in repr(await ann.history())


async def test_approved_tool_finds_the_cart_whenever_the_worker_dies():
    async def scenario(runtime, cluster):
        chat = Conversation(runtime, "shop", "ann")
        [request] = (await as_job(chat, "add add order", turn_id="m1")).requests
        return (await as_job(chat, answers={request.id: True}, turn_id="m2")).text

    await crash_test(
        host_shop, scenario, check=lambda outcome: outcome.result == "3.00 after 0", max_runs=kill_points()
    )


async def test_field_is_rolled_back_with_its_turn(there):
    ann = await host_shop(there, keep_failed=False)
    await ann.send("add")
    with pytest.raises(ConnectionError):
        await ann.send("add fail")
    await ann.send("add order")
    await ann.dismiss()
    await ann.send("add", turn_id="m4")
    assert (await ann.send("show", replaces="m4", force=True)).text == "1.50 after 0"


@pytest.mark.parametrize("last", ["order", "wait", "hang", "fail"])
async def test_kept_turn_keeps_what_its_finished_tools_have_changed(there, last):
    has_begun = asyncio.Event()
    ann = await host_shop(there, shop(has_begun))
    await ann.send("add")
    turn = await ann.submit(f"add {last}")
    await within(has_begun.wait() if last == "hang" else asyncio.gather(turn.result(), return_exceptions=True))
    assert await turn.cancel(keep=True)
    assert await shown(ann) == "3.00 after 0"


async def test_change_before_an_ask_is_made_once(there, caplog):
    ann = await host_shop(there)
    [request] = (await ann.send("add visit wait show")).requests
    assert (await ann.send(answers={request.id: "Yes"})).text == "1.50 after 1"
    assert (await shown(ann), "deps." in caplog.text) == ("1.50 after 0", False)


async def test_field_survives_a_migration_that_does_not_see_it(cluster, there, store):
    await (await host_shop(there)).send("add")
    await there.stop()
    seen = []

    def migrate(state, version):
        seen.append(list(state))
        return {"messages": state["messages"]}

    ann = await host_shop(await cluster.host(state=store), version=2, migrate=migrate)
    assert (await shown(ann), seen) == ("1.50 after 0", [["messages"]])


async def test_one_object_for_all_turns_is_refused_before_it_leaks(there):
    deps = Deps()
    await (await host_shop(there, options=lambda turn: {"deps": deps})).send("add")
    with pytest.raises(ConfigError, match="needs a new object from options="):
        await shown(Conversation(there, "shop", "bob"))


async def test_field_that_does_not_exist_is_refused(there):
    with pytest.raises(ConfigError, match="can't persist 'basket' in 'shop'"):
        await host_shop(there, persisted_fields=["basket"])
    with pytest.raises(ConfigError, match="can't persist 'cart' in 'shop'; it can persist no key"):
        await host_shop(there, PlainAgent(), adapter=PlainAdapter)
    with pytest.raises(ConfigError, match="options= must return an object with the field 'cart'"):
        await shown(await host_shop(there, options=None))


class Line(BaseModel):
    due_on: date = Field(alias="dueOn")


class Model(BaseModel, frozen=True):
    cart: dict[int, Line] = {}


class Plain:
    cart: list[Item]

    def __init__(self, cart=()):
        self.cart = cart


@pytest.mark.parametrize(
    ("make", "cart"),
    [(Model, {1: Line(dueOn=date(2030, 1, 1))}), (Plain, [Item("tea")]), (dict, {("a", 1): {Decimal(2)}})],
)
def test_value_comes_back_equal_and_shares_nothing_with_the_stored_one(make, cart):
    fields, target = PersistedFields(["cart"]), make(cart=type(cart)())
    stored = fields.saved(make(cart=cart))
    fields.restore(target, stored)
    restored = target["cart"] if make is dict else target.cart
    assert restored == cart
    restored.clear()
    assert stored["cart"]


def test_stored_value_gets_the_default_of_a_new_field_and_names_itself_if_it_no_longer_fits():
    fields, deps = PersistedFields(["cart"]), Deps()
    fields.restore(deps, {"cart": [{"name": "tea"}]})
    assert deps.cart == [Item("tea")]
    with pytest.raises(SerializationError, match="persisted field 'cart' no longer fits"):
        fields.restore(deps, {"cart": [{"title": "tea"}]})


@pytest.mark.parametrize("target", [{"cart": [Item("tea")]}, Deps([json.JSONDecoder()]), Deps([{"name": "tea"}])])
def test_value_that_would_come_back_changed_is_an_error(target):
    with pytest.raises(SerializationError, match="persisted field 'cart' can't be stored"):
        PersistedFields(["cart"]).saved(target)
