"""The saga, and the outside world in which its steps have their effects.

An effect is a file, so it is idempotent, as a request with an idempotency key is. Everything that a step decides is
random anew in each run: a replay that runs a finished step again takes another branch, and leaves effects of both.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, cast

from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tools.chaos_program.journal import Journal
from tools.chaos_program.pipeline.stages import Work
from zmqagents import Retry, ZmqAgentRuntime, durable_sleep, step, wait_for_job, wait_for_signal

if TYPE_CHECKING:
    from zmqagents.runtime.durable.jobs.steps import StepCall

SHOP, WAREHOUSE = "shop", "warehouse"
SUPPLIERS = "north", "south"
SHIPPING_TRIES = 2
COURIER_FAILURE_RATE = 0.55
OUT_OF_STOCK_RATE = 0.15
EFFECTS = "effects"


@dataclass
class Order(Work):
    """``takes_s`` has the longest time of a step, and the pause between two tries to ship."""

    approve_after_s: float | None = None
    """Without it, the saga sleeps instead of waiting for a signal."""
    cancel_after_s: float | None = None

    @property
    def job_id(self) -> str:
        """Of both its jobs."""
        return f"order-{self.number}"


class World:
    """What one order does outside the cluster. The journal says when a step runs, and what the handler sees of it."""

    def __init__(self, folder: Path, journal: Journal, order: Order) -> None:
        self._effects = folder / EFFECTS
        self._journal = journal
        self._order = order

    async def step(self, name: str, function: Callable[[], Awaitable[str]], call: StepCall = step) -> str:
        """Run or replay a step."""
        subject = {"order": self._order.number, "step": name}

        async def run() -> str:
            self._journal.write("began", **subject)
            try:
                return await function()
            except ConnectionError, LookupError:
                self._journal.write("raised", **subject)
                raise

        try:
            result = await call(name, run)
        except (ConnectionError, LookupError) as error:
            self._journal.write("seen", **subject, outcome=repr(error))
            raise
        self._journal.write("seen", **subject, outcome=result)
        return result

    async def request(self, effect: str = "") -> str:
        """The effect happens between the request and the response. The response is never the same."""
        await self._travel()
        if effect:
            (self._effects / f"{self._order.number} {effect}").touch()
        await self._travel()
        return f"{effect} {random.getrandbits(32)}"

    async def unreliable(self, effect: str, failure_rate: float, error: type[Exception]) -> str:
        """It fails only without an effect."""
        if not self._has(effect) and random.random() < failure_rate:
            raise error(await self.request())
        return await self.request(effect)

    async def undo(self) -> str:
        """A cancellation may have cut a step off, so only the world knows whether that had its effect."""
        return await self.request("refund" if self._has("charge") and not self._has("ship") else "")

    def _has(self, effect: str) -> bool:
        return (self._effects / f"{self._order.number} {effect}").exists()

    async def _travel(self) -> None:
        await asyncio.sleep(random.uniform(0, self._order.takes_s[0] / 2))


class Shop(RoutedAgent):
    """Runs the saga, or its child if its type is the warehouse. It catches no error of the runtime."""

    def __init__(self, folder: Path, journal: Journal) -> None:
        super().__init__("Fulfils orders")
        self._folder = folder
        self._journal = journal

    @rpc
    async def on_order(self, message: Order, ctx: MessageContext) -> str:
        """Returns the last effect."""
        world = World(self._folder, self._journal, message)
        if self.id.type == WAREHOUSE:
            await world.step("pick", lambda: world.unreliable("pick", OUT_OF_STOCK_RATE, LookupError))
            return await world.step("pack", lambda: world.request("pack"))
        await world.step("open", world.request)  # a job that has stored no step is not replayed for a clean-up
        try:
            return await self._fulfil(message, world)
        except asyncio.CancelledError:  # also at each suspension and handover, where the step must not run
            await world.step("undo", world.undo)
            raise

    async def _fulfil(self, order: Order, world: World) -> str:
        await world.step("charge", lambda: world.request("charge"))
        supplier = await _fastest_supplier(world)
        await world.step("reserve", lambda: world.request(f"reserve {supplier}"))
        await (durable_sleep("review", 0.3) if order.approve_after_s is None else wait_for_signal("approval"))
        runtime = cast("ZmqAgentRuntime", self.runtime)
        retrying = step.options(retry=Retry(SHIPPING_TRIES, on=ConnectionError, backoff_s=order.takes_s[1]))
        try:
            await wait_for_job(await runtime.submit(order, AgentId(WAREHOUSE, order.key), job_id=order.job_id))
            await world.step("ship", lambda: world.unreliable("ship", COURIER_FAILURE_RATE, ConnectionError), retrying)
        except ConnectionError, LookupError:
            await world.step("refund", lambda: world.request("refund"))
            outcome = "refund"
        else:
            outcome = "ship"
        await durable_sleep("settlement", 0.3)  # so that every decision is replayed
        await world.step("settle", lambda: world.request(f"settle {supplier}"))
        return outcome


async def _fastest_supplier(world: World) -> str:
    quotes = {name: asyncio.create_task(world.step(f"quote {name}", world.request)) for name in SUPPLIERS}
    try:
        done, _ = await asyncio.wait(quotes.values(), return_when=asyncio.FIRST_COMPLETED)
    finally:
        for quote in quotes.values():
            quote.cancel()
    winner = next(name for name, quote in quotes.items() if quote in done)
    await quotes[winner]
    return winner


async def register(runtime: ZmqAgentRuntime, folder: Path, life: str) -> None:
    """Host the shop and the warehouse."""
    (folder / EFFECTS).mkdir(exist_ok=True)
    journal = Journal(str(folder), life)
    for name in (SHOP, WAREHOUSE):
        await Shop.register(runtime, name, lambda: Shop(folder, journal))
