"""States, reminders, and the outcome of a call with an id."""

import asyncio
from dataclasses import dataclass

from autogen_core import AgentId, MessageContext, RoutedAgent, message_handler

from tests.compatibility.stored.scene import releases_from

RELEASES = releases_from("0.1.0")
ON_SERVERS = True

ANN, BOB, EVE = AgentId("cart", "ann"), AgentId("cart", "bob/ü 🛒"), AgentId("closed", "eve")
WEEK_S = 7 * 24 * 3600
DETAILS = {"text": "é\0\n🍵", "numbers": [0, -1, 2**63 - 1, 0.1], "nested": {"none": None, "yes": True, "empty": {}}}


@dataclass
class Item:
    name: str


class Cart(RoutedAgent):
    def __init__(self):
        super().__init__("A shopping cart")
        self.state = {"items": []}

    @message_handler
    async def on_item(self, message: Item, ctx: MessageContext) -> int:
        self.state["items"].append(message.name)
        if message.name == "tea":
            self.state["details"] = DETAILS
        return len(self.state["items"])

    async def save_state(self):
        return self.state

    async def load_state(self, state):
        self.state = dict(state)


class Closed(Cart):
    """Never completes a reminder, which therefore is overdue when the next process starts."""

    async def on_message_impl(self, message, ctx):
        await asyncio.Event().wait()


async def begin(scene):
    runtime = scene.runtime(drain_timeout_s=0.1)
    await Cart.register(runtime, "cart", Cart)
    await Closed.register(runtime, "closed", Closed)
    async with runtime:
        await runtime.send_message(Item("tea"), ANN, message_id="order-1")
        await runtime.send_message(Item("milk"), ANN)
        await runtime.send_message(Item("x" * 100_000), BOB)
        await runtime.remind(ANN, Item("bread"), in_s=WEEK_S, every_s=WEEK_S, name="weekly")
        await runtime.remind(EVE, Item("overdue"), in_s=0.5, name="once")


async def finish(scene):
    runtime = scene.runtime()
    for agent_type in ("cart", "closed"):
        await Cart.register(runtime, agent_type, Cart)
    await runtime.start()
    assert await runtime.agent_save_state(ANN) == {"items": ["tea", "milk"], "details": DETAILS}
    assert await runtime.agent_save_state(BOB) == {"items": ["x" * 100_000]}
    [weekly] = await runtime.reminders(ANN)
    assert (weekly.name, weekly.every_s, weekly.message_type) == ("weekly", WEEK_S, "Item")
    assert (weekly.due - scene.now()).days == 6
    while not (items := (await runtime.agent_save_state(EVE))["items"]):  # noqa: ASYNC110
        await asyncio.sleep(0.02)
    assert items == ["overdue"]
    if not scene.is_imported:  # an export has no outcomes
        assert await runtime.send_message(Item("tea"), ANN, message_id="order-1") == 1
    assert await runtime.send_message(Item("jam"), ANN) == 3
