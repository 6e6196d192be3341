"""One agent gets far more jobs than the scheduler keeps in memory, while workers come and go.

They arrive in bursts, many in one millisecond. The store orders those by their ids, which are shuffled.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from functools import partial
from itertools import islice

from autogen_core import AgentId

from tests.simulation.cluster import kernel
from tests.simulation.cluster.agents import Item, Ledger
from tests.simulation.cluster.internals import limit_scheduler
from tests.simulation.cluster.plan import Settings
from tests.simulation.cluster.scenarios.scenario import Scenario

JOBS = 150
AGENT = AgentId("ledger", "backlog")
PAGE_SIZES = (8, 2, 256, 16, 3)


class Backlog(Scenario):
    """``faults`` are the kinds to draw from. The seed also chooses how many records the scheduler reads at a time."""

    settings = Settings(workers=3, network_ms=0.001, lag_ms=0.001, drain_s=0.5)

    def __init__(self, *, seed, faults, **options):
        super().__init__(seed=seed, **options)
        self._faults = faults
        self._due_ms = {}
        page_size = PAGE_SIZES[seed % len(PAGE_SIZES)]
        limit_scheduler(page_size=page_size, max_waiting_per_agent=16, max_in_flight_per_agent=8)
        kernel.CALLBACK_S = 1e-6  # at the usual pace, one submission takes most of a millisecond

    async def register(self, runtime, _release):
        await Ledger.register(runtime, "ledger", partial(Ledger, self))

    async def play(self, client):
        ids = [str(number) for number in range(JOBS)]
        self.random.shuffle(ids)
        await asyncio.gather(self._submit(client, ids), self._disturb())
        await self.until(lambda: not any(one.is_pending for one in self.oracle.messages.values()))
        most_per_ms = max(Counter(self._due_ms.values()).values())
        return {"submitted": ids, "handled": self.oracle.effects[str(AGENT)], "most_per_ms": most_per_ms}

    async def _submit(self, client, ids):
        remaining, latency_s = iter(ids), self.database.latency_s
        while burst := list(islice(remaining, self.random.choice([1, 5, 40]))):
            self.database.latency_s = 0
            for job_id in burst:
                await self.persevere(client.submit, Item(job_id, 0.15), AGENT, job_id=job_id)
                self._due_ms[job_id] = self.oracle.job(AGENT, job_id).due_ms
            self.database.latency_s = latency_s
            await asyncio.sleep(0.02 * len(burst))

    async def _disturb(self):
        """Each fault strikes the agent's host, between a write and its response."""
        for _ in range(8):
            await asyncio.sleep(self.random.uniform(0, 4))
            self.inject(self.random.choice(self._faults), 0.3, aim="")
