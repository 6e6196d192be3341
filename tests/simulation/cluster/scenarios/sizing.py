"""Counts what one worker costs the network and the store, in a cluster without a backlog."""

from __future__ import annotations

import asyncio
from collections import Counter

from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.simulation.cluster import kernel
from tests.simulation.cluster.network import Pipe
from tests.simulation.cluster.plan import Settings
from tests.simulation.cluster.scenarios.scenario import Scenario
from tests.simulation.cluster.store import Connection

SETTLE_S = 15
PERIOD_S = 10


class Echo(RoutedAgent):
    @rpc
    async def on_number(self, message: int, ctx: MessageContext) -> int:
        return message


class Sizing(Scenario):
    """Returns the bytes between members and the requests to the store, divided by the number of workers."""

    agent_type = "echo"
    max_callbacks = 30_000_000

    def __init__(self, *, workers, **options):
        self.settings = Settings(workers=workers, store_ms=1)
        super().__init__(**options)
        self._counts = Counter()
        kernel.CALLBACK_S = 1e-7  # the processes share the clock, but stand for separate machines
        put, request = Pipe.put, Connection.request

        def counted_put(pipe, parts):
            self._counts["bytes"] += sum(map(len, parts or ())) / workers
            put(pipe, parts)

        def counted_request(connection, work):
            self._counts["requests"] += 1 / workers
            return request(connection, work)

        Pipe.put, Connection.request = counted_put, counted_request

    async def register(self, runtime, _release):
        await Echo.register(runtime, "echo", lambda: Echo("Echoes"))

    async def play(self, client):
        await self._counts_after(SETTLE_S)
        idle = await self._counts_after(PERIOD_S)
        self.fleet.add_worker()
        joined = await self._counts_after(PERIOD_S)
        # With five keys for each worker, nearly all are the home of one.
        agents = [AgentId("echo", str(key)) for key in range(5 * self.settings.workers)]
        await asyncio.gather(*(client.send_message(0, agent) for agent in agents))
        return {
            "idle_bytes_per_s": idle["bytes"] / PERIOD_S,
            "idle_requests_per_s": idle["requests"] / PERIOD_S,
            "join_bytes": joined["bytes"] - idle["bytes"],
            "new_keys_bytes": self._counts["bytes"],
        }

    async def _counts_after(self, duration_s):
        await asyncio.sleep(duration_s)
        counts, self._counts = self._counts, Counter()
        return counts
