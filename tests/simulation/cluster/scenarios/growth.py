"""Counts what a backlog costs the network and the store: while nothing changes, and as members come and go."""

from __future__ import annotations

import asyncio
from collections import Counter

from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.simulation.cluster import kernel
from tests.simulation.cluster.agents import FOREVER_S
from tests.simulation.cluster.network import Pipe
from tests.simulation.cluster.plan import Settings
from tests.simulation.cluster.scenarios.scenario import Scenario
from zmqagents import concurrency

SETTLE_S = 12
PERIOD_S = 5  # between two passes of the leader
IDLE_PERIODS = 10  # one of so many passes is sent whole


@concurrency(per_process=2)
class Sleeper(RoutedAgent):
    @rpc
    async def on_number(self, message: int, ctx: MessageContext) -> None:
        await asyncio.sleep(FOREVER_S)


class Growth(Scenario):
    """Returns the bytes between members and the rows read, for one period in each situation."""

    agent_type = "sleeper"
    max_callbacks = 3_000_000

    def __init__(self, *, workers, jobs, **options):
        self.settings = Settings(workers=workers, store_ms=1, drain_s=0.5)
        super().__init__(**options)
        self._jobs = jobs
        self._submitted = 0
        self._counts = Counter()
        kernel.CALLBACK_S = 1e-6  # all processes share the clock, as if they had one core
        put, read = Pipe.put, self.database.read

        def counted_put(pipe, parts):
            self._counts["bytes"] += sum(map(len, parts or ()))
            put(pipe, parts)

        def counted_read(reads):
            results = read(reads)
            self._counts["rows"] += sum(map(len, results))
            return results

        Pipe.put, self.database.read = counted_put, counted_read

    async def register(self, runtime, _release):
        await Sleeper.register(runtime, "sleeper", lambda: Sleeper("Never finishes"))

    async def play(self, client):
        await self._submit(client, self._jobs)
        await asyncio.sleep(SETTLE_S)
        self._counts.clear()
        await asyncio.sleep(IDLE_PERIODS * PERIOD_S)
        seen = {"idle": {name: count // IDLE_PERIODS for name, count in self._counts.items()}}
        changes = {
            "command": self._run_command,
            "join": self.fleet.add_worker,
            "stop": lambda: self.fleet.stop(self.fleet.workers[0], None),
            "crash": lambda: self.fleet.kill(self.fleet.workers[0], None),
        }
        for name, change in changes.items():
            self._counts.clear()
            change()
            await asyncio.sleep(PERIOD_S - 1)
            await self._submit(client, 6)  # a submitter can make homes read again too
            await asyncio.sleep(1)
            seen[name] = dict(self._counts)
        return seen

    async def _submit(self, client, count):
        agents = [AgentId("sleeper", str(self._submitted + number)) for number in range(count)]
        self._submitted += count
        submissions = []
        for agent in agents:
            submissions.append(asyncio.create_task(client.submit(0, agent)))
            await asyncio.sleep(0.0002)
        await asyncio.gather(*submissions)

    def _run_command(self):
        async def come_and_go():
            await self.fleet.start_client(command)
            await command.runtime.stop()
            command.process.kill()

        command = self.fleet.new_client("command")
        command.process.spawn(come_and_go())
