"""What all scenarios share."""

from __future__ import annotations

import asyncio

from tests.simulation.cluster.faults import Injector
from tests.simulation.cluster.fleet import Application, Fleet
from tests.simulation.cluster.oracle import TRANSIENT
from tests.simulation.cluster.plan import Fault, Plan, Settings
from tests.simulation.cluster.world import CLIENTS_START_S, MAX_CALLBACKS, World

MAX_DURATION_S = 300
POLL_S = 0.1


class Scenario(World):
    """A world in which one client follows a script. A subclass provides ``register`` and ``play``."""

    agent_type = "ledger"
    settings = Settings(workers=3)
    max_callbacks = MAX_CALLBACKS

    def __init__(self, *, seed, trace, has_store=True):
        super().__init__(Plan(seed, stories=(), settings=self.settings), trace)
        self.has_store = has_store
        self.random = self.kernel.random("scenario")
        self.fleet = Fleet(self, Application(self._register, self.agent_type, has_store))
        self.seen = None
        self._injector = Injector(self)
        self._has_ended = False

    async def register(self, runtime, release):
        """Add the application to a worker that is about to start."""
        raise NotImplementedError

    async def play(self, client):
        """Runs in the client once it knows all workers. Returns what it has seen."""
        raise NotImplementedError

    def inject(self, kind, for_s, **options):
        """Cause a fault of ``faults.py``."""
        self._injector.arm(Fault(kind, self.kernel.now_s, for_s, **options))

    async def until(self, condition):
        while not condition():  # noqa: ASYNC110 - the world signals nothing
            await asyncio.sleep(POLL_S)

    async def persevere(self, request, *arguments, **options):
        """Repeat an idempotent request until the cluster responds."""
        while True:
            try:
                return await request(*arguments, **options)
            except TRANSIENT:
                await asyncio.sleep(POLL_S)

    def run(self):
        kernel = self.kernel
        self.fleet.start()
        [client] = self.fleet.clients
        kernel.at(CLIENTS_START_S, client.process.spawn, self._play_in(client))
        for until_s in range(1, MAX_DURATION_S + 1):
            kernel.run(until_s, self.max_callbacks)
            if self._has_ended:
                break
        example = f"{kernel.callbacks} callbacks in {kernel.now_s:.0f} s; {self.oracle.open_work()}"
        self.oracle.check(self._has_ended, "scenario never ends", example)
        self.oracle.finish()
        return self

    def _register(self, runtime, _world, release):
        return self.register(runtime, release)

    async def _play_in(self, client):
        try:
            await self.fleet.start_client(client)
            await client.runtime.wait_for_agents(self.agent_type, self.settings.workers)
            self.seen = await self.play(client.runtime)
        finally:  # the oracle reports an exception
            self._has_ended = True
