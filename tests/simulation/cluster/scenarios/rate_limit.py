"""Callers keep a type with ``per_minute`` saturated."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial

from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.simulation.cluster.oracle import TRANSIENT
from tests.simulation.cluster.plan import Settings
from tests.simulation.cluster.scenarios.scenario import Scenario
from zmqagents import concurrency

PER_MINUTE = 20
DURATION_S = 100
CALLERS = 8
ROUNDS = 10


@concurrency(per_minute=PER_MINUTE, per_process=4)
class Model(RoutedAgent):
    def __init__(self, world):
        super().__init__("Records when its handlers start")
        self.world = world

    @rpc
    async def on_prompt(self, message: str, ctx: MessageContext) -> None:
        self.world.starts_s.append(self.world.kernel.now_s)
        await asyncio.sleep(1)


class Saturation(Scenario):
    """``faults`` are the kinds to draw from, once in each round."""

    agent_type = "model"
    settings = Settings(workers=3, drain_s=0.5)

    def __init__(self, *, agents=CALLERS, faults=(), **options):
        super().__init__(**options)
        self.starts_s = []
        self._agents = agents
        self._faults = faults

    async def register(self, runtime, _release):
        await Model.register(runtime, "model", partial(Model, self))

    async def play(self, client):
        for number in range(CALLERS):
            self.kernel.current.spawn(self._keep_calling(client, AgentId("model", str(number % self._agents))))
        for _ in range(ROUNDS):
            await asyncio.sleep(DURATION_S / ROUNDS)
            if self._faults:
                self._disturb(self.random.choice(self._faults))
        starts_s = self.starts_s
        busiest_minute = max(sum(start_s <= other_s <= start_s + 60 for other_s in starts_s) for start_s in starts_s)
        return {"starts": len(starts_s), "busiest_minute": busiest_minute}

    async def _keep_calling(self, client, agent):
        while True:
            with suppress(*TRANSIENT):
                await client.send_message("prompt", agent)
            await asyncio.sleep(0.1)

    def _disturb(self, kind):
        """The oldest worker is the likeliest victim, since it coordinates when there is no store."""
        workers = self.fleet.workers
        oldest = min(workers, key=lambda worker: self.kernel.processes.index(worker.process))
        victim = self.random.choice([oldest, *workers])
        for_s = self.random.uniform(1, 8) if kind in ("isolate", "store_down") else 0.3
        self.inject(kind, for_s, target=workers.index(victim))
