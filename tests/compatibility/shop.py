"""A small application. Run with an earlier release, it fills the stores whose URLs are its arguments."""

import asyncio
import sys
import uuid
from dataclasses import dataclass

from autogen_core import AgentId, MessageContext, RoutedAgent, message_handler

from zmqagents import ZmqAgentRuntime

ANN, BOB = AgentId("cart", "ann"), AgentId("cart", "bob/ü 🛒")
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


async def fill(url):
    runtime = ZmqAgentRuntime(cluster=uuid.uuid4().hex, discovery="none", state=url, drain_timeout_s=0.1)
    await Cart.register(runtime, "cart", Cart)
    await Closed.register(runtime, "closed", Closed)
    async with runtime:
        await runtime.send_message(Item("tea"), ANN, message_id="order-1")
        await runtime.send_message(Item("milk"), ANN)
        await runtime.send_message(Item("x" * 100_000), BOB)
        await runtime.remind(ANN, Item("bread"), in_s=WEEK_S, every_s=WEEK_S, name="weekly")
        await runtime.remind(AgentId("closed", "eve"), Item("overdue"), in_s=0.5, name="once")


if __name__ == "__main__":
    for argument in sys.argv[1:]:
        asyncio.run(fill(argument))
