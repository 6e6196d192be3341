"""A script with a wrong clock dies while it holds stored events, which a host that has met it late must find."""

from __future__ import annotations

import asyncio
import math
from functools import partial

from autogen_core import MessageContext, TopicId, TypeSubscription, event

from tests.simulation.cluster.agents import FOREVER_S, Book, Item
from tests.simulation.cluster.internals import limit_scheduler
from tests.simulation.cluster.plan import Settings
from tests.simulation.cluster.scenarios.scenario import Scenario

SWEEP_S = 30  # so that a pass can be told from the read that follows the script's death


class Subscriber(Book):
    @event
    async def on_item(self, message: Item, ctx: MessageContext) -> None:
        if self.world.is_stuck:
            await asyncio.sleep(FOREVER_S)
        self.book(message, ctx)


class Orphans(Scenario):
    """The script's clock is ``skew_s`` ahead. It pauses after each event, and then their only host is replaced."""

    agent_type = "subscriber"
    settings = Settings(workers=1)

    def __init__(self, *, skew_s, pauses_s, **options):
        super().__init__(**options)
        self._skew_s = skew_s
        self._pauses_s = pauses_s
        self.is_stuck = True
        limit_scheduler(sweep_s=SWEEP_S, lookahead_ms=2_400 * SWEEP_S)

    async def register(self, runtime, _release):
        await Subscriber.register(runtime, "subscriber", partial(Subscriber, self))
        await runtime.add_subscription(TypeSubscription("work", "subscriber", id=runtime.config.instance_id))

    async def play(self, _client):
        script = self.fleet.new_client("script")
        script.machine.skew_s = self._skew_s
        await script.process.perform(self._publish(script))
        script.process.blocked_until_s = math.inf  # or it would send its events to the next host
        self.fleet.kill(self.fleet.workers[0], 0.1)
        self.is_stuck = False
        await asyncio.sleep(8)
        handled_before = list(self.oracle.effects["subscriber/a"])
        script.process.kill()
        died_s = self.kernel.now_s
        await self.until(lambda: not any(one.is_pending for one in self.oracle.messages.values()))
        delay_s = self.kernel.now_s - died_s
        return {"handled_before": handled_before, "handled": self.oracle.effects["subscriber/a"], "delay_s": delay_s}

    async def _publish(self, script):
        await self.fleet.start_client(script)
        for number, pause_s in enumerate(self._pauses_s):
            await script.runtime.publish_message(Item(str(number)), TopicId("work", "a"), durable=True)
            await asyncio.sleep(pause_s)
