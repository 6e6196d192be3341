"""Agents that fail, block or hang as their messages say, and so cause the incidents of test_alerts.py."""

import asyncio
import time
from dataclasses import dataclass
from pathlib import Path

from autogen_core import MessageContext, RoutedAgent, message_handler, type_subscription

from zmqagents import concurrency


@dataclass
class Order:
    fails: bool = False
    blocks_s: float = 0.0
    """For how long at a time the handler blocks the event loop."""
    gate: str = ""
    """The handler ends only once this file exists."""
    yields: bool = True
    """Whether other tasks run while it waits for its gate."""


@dataclass
class Refund:
    gate: str


class Desk(RoutedAgent):
    def __init__(self) -> None:
        super().__init__("takes orders")

    @message_handler
    async def on_order(self, message: Order, ctx: MessageContext) -> None:
        while message.gate and not Path(message.gate).exists():  # noqa: ASYNC240 - a local file
            time.sleep(message.blocks_s)  # noqa: ASYNC251 - as a synchronous client does
            if message.yields:
                await asyncio.sleep(0 if message.blocks_s else 0.05)
        if message.fails:
            raise ValueError("sold out")


@type_subscription("orders")
class Clerk(Desk):
    pass


@type_subscription("orders")
class NewClerk(Desk):
    """The clerk of the next release."""

    @message_handler
    async def on_refund(self, message: Refund, ctx: MessageContext) -> None:
        await self.on_order(Order(gate=message.gate), ctx)


@concurrency(per_process=1, max_queued=2)
class Teller(Desk):
    pass
