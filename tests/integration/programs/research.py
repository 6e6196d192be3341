"""A process of a sample research cluster to monitor: its agents call each other, take time, and fail on request."""

from __future__ import annotations

import asyncio
import random
import time
from typing import ClassVar

from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, TypeSubscription, message_handler

from tests.integration.programs.reporting import SETTINGS, Commands, report
from tests.support.messages import Number, Text
from zmqagents import ZmqAgentRuntime

ASKS = {
    "gateway": ["planner"],
    "planner": ["memory", "researcher", "writer"],
    "researcher": ["memory", "browser"],
    "writer": ["critic"],
}
"""The agents that each type calls, in order."""
TAKES_S = {
    "gateway": 0.001,
    "planner": 0.1,
    "researcher": 0.2,
    "browser": 0.3,
    "writer": 0.5,
    "critic": 0.3,
    "memory": 0.001,
}
ROLES = {
    "edge": ["gateway"],
    "brain": ["planner", "writer", "critic"],
    "field": ["researcher", "browser"],
    "store": ["memory"],
}


class Worker(RoutedAgent):
    """Waits a while, calls others, and responds."""

    failing: ClassVar[dict[str, float]] = {}
    """The fraction of its messages that a type fails."""

    def __init__(self) -> None:
        super().__init__("works")

    @message_handler
    async def on_text(self, message: Text, ctx: MessageContext) -> Text:
        own = self.id.type
        await asyncio.sleep(random.expovariate(1 / TAKES_S[own]))
        if random.random() < self.failing.get(own, 0.0):
            raise TimeoutError("the page did not load in time")
        for other in ASKS.get(own, []):
            await self.send_message(message, AgentId(other, f"{hash(message.content) % 97}"))
        if own in {"browser", "critic"}:
            await self.publish_message(message, TopicId("bills", "default"))
        return message

    @message_handler
    async def on_number(self, message: Number, ctx: MessageContext) -> None:
        """Compute for so many milliseconds, without a pause."""
        until_s = time.monotonic() + message.value / 1_000
        while time.monotonic() < until_s:
            sum(range(1_000))


class Ledger(RoutedAgent):
    """Records the bills."""

    def __init__(self) -> None:
        super().__init__("notes")

    @message_handler
    async def on_text(self, message: Text, ctx: MessageContext) -> None:
        pass


async def ask(runtime: ZmqAgentRuntime, a_second: float) -> None:
    """Call the gateway at that rate, without waiting for responses."""
    running: set[asyncio.Task[None]] = set()
    number = 0
    while True:
        number += 1
        task = asyncio.create_task(one(runtime, f"question {number}"))
        running.add(task)
        task.add_done_callback(running.discard)
        await asyncio.sleep(1 / a_second)


async def one(runtime: ZmqAgentRuntime, text: str) -> None:
    try:
        await runtime.send_message(Text(text), AgentId("gateway", "eu"))
    except Exception as error:  # noqa: BLE001 - the page shows it
        report("failed", error=type(error).__name__)


async def main() -> None:
    commands = Commands()
    role, a_second = SETTINGS.pop("role"), SETTINGS.pop("a_second", 0)
    runtime = ZmqAgentRuntime(**SETTINGS)
    for agent_type in ROLES[role]:
        await Worker.register(runtime, agent_type, Worker)
    if role == "store":
        await Ledger.register(runtime, "ledger", Ledger)
        await runtime.add_subscription(TypeSubscription("bills", "ledger"))
    await runtime.start()
    report("started")
    asking = asyncio.create_task(ask(runtime, a_second)) if a_second else None

    async def obey() -> None:
        while True:
            command = await commands.next()
            if command["do"] == "fail":
                Worker.failing[command["type"]] = command["part"]
            elif command["do"] == "block":
                busy = AgentId(ROLES[role][0], "busy")
                running.append(asyncio.ensure_future(runtime.send_message(Number(command["ms"]), busy)))
            report(command["do"], value=None)

    running: list[asyncio.Future[object]] = []
    obeying = asyncio.create_task(obey())
    await runtime.wait_until_stopped()
    obeying.cancel()
    if asking is not None:
        asking.cancel()


asyncio.run(main())
