"""A client keeps calling a persisted agent on a borrower, while something happens to the lender."""

from __future__ import annotations

import asyncio
from functools import partial

from autogen_core import AgentId

from tests.simulation.cluster.agents import Item, Tally
from tests.simulation.cluster.oracle import TRANSIENT
from tests.simulation.cluster.plan import Settings
from tests.simulation.cluster.scenarios.scenario import Scenario
from tests.support.internals import lifecycle_of

AGENT = AgentId("tally", "a")
WARM_S = 2  # after which a borrower would also ask the lender's event loop
GAP_S = 0.25
OUTAGE_S = 8
JOBS = 6
BEFORE_ALL_S = 1e-9


class Lending(Scenario):
    agent_type = AGENT.type

    def __init__(self, *, seed, trace, firewall="", workers=1, **settings):
        """``firewall`` closes the free ports of ``all`` machines, or of the ``box``."""
        self.settings = Settings(workers=workers, engine="cluster", **settings)
        super().__init__(seed=seed, trace=trace)
        if firewall:
            self.network.closes_free_ports = lambda machine: firewall == "all" or machine is self.fleet.box

    async def register(self, runtime, _release):
        await Tally.register(runtime, AGENT.type, partial(Tally, self))

    async def call(self, client, item_id):
        """Return the name of the error, or an empty string, and how long the call has taken."""
        began_s = self.kernel.now_s
        try:
            with self.oracle.calling(item_id):
                position = await client.send_message(Item(item_id), AGENT)
        except TRANSIENT as error:
            return type(error).__name__, self.kernel.now_s - began_s
        self.oracle.expect_effect(AGENT, item_id, position)
        self.oracle.check(item_id in self.oracle.effects[str(AGENT)], "response precedes its commit", item_id)
        return "", self.kernel.now_s - began_s


class TroubledLender(Lending):
    """The ``faults`` strike between a call's commit and its response. Calls go on for ``calls_s``."""

    def __init__(self, *, faults, for_s, calls_s, **options):
        super().__init__(**options)
        self._faults = faults
        self._for_s = for_s
        self._calls_s = calls_s

    async def play(self, client):
        await self.call(client, "first")
        await asyncio.sleep(WARM_S)
        for kind in self._faults:
            self.inject(kind, self._for_s, aim=f"state {AGENT}")
        until_s, calls = self.kernel.now_s + self._calls_s, []
        while self.kernel.now_s < until_s:
            calls.append(await self.call(client, f"call{len(calls)}"))
            await asyncio.sleep(GAP_S)
        return {
            "errors": [error for error, _ in calls],
            "durations_s": [duration_s for _, duration_s in calls],
            "lenders": [one.process.name for one in self.fleet.lenders],
        }


class WokenBorrower(Lending):
    """The borrower is frozen until its connections have timed out, while the lender's event loop is blocked."""

    async def play(self, client):
        await self.call(client, "first")
        await asyncio.sleep(WARM_S)
        self.inject("lender_blocked", 30)
        self.inject("freeze", 4)
        await asyncio.sleep(4 - GAP_S)
        return await self.call(client, "second")


class LateLender(Lending):
    """The lender's machine boots ``late_s`` after the others."""

    def __init__(self, *, late_s, **options):
        super().__init__(**options)
        self.kernel.at(BEFORE_ALL_S, lambda: self.inject("lender_powered_off", late_s))

    async def play(self, client):
        [worker] = self.fleet.workers
        started_s = self.kernel.now_s
        error, _ = await self.call(client, "first")
        return {"started_s": started_s, "worker": worker.process.name, "error": error}


class RebootedLender(Lending):
    """The lender is a worker and the only seed. Its machine is off for ``off_s``, while a borrower runs jobs."""

    def __init__(self, *, off_s, **options):
        super().__init__(workers=2, lender_works=True, seeds="lenders", **options)
        self._off_s = off_s

    async def play(self, client):
        """Return how often the handler of each of the borrower's jobs has begun."""
        agents = [AgentId(AGENT.type, str(number)) for number in range(JOBS)]
        for agent in agents:
            await client.submit(Item(f"job{agent.key}", self._off_s + 5), agent, job_id=f"job{agent.key}")
        await self.until(lambda: len(self.oracle.runs) == JOBS)
        borrower = lifecycle_of(self.fleet.workers[1].runtime).running.view.own
        running = [job for job in self.oracle.messages.values() if job.runner == borrower]
        self.inject("lender_powered_off", self._off_s)
        await self.until(lambda: not any(job.is_pending for job in self.oracle.messages.values()))
        return [self.oracle.runs[f"{job.agent} {job.id}"] for job in running]


class IdleBorrower(Lending):
    """A client's request fails during an outage. Its next one comes ``pause_s`` after the lender is back."""

    def __init__(self, *, pause_s, **options):
        super().__init__(client_store=True, **options)
        self._pause_s = pause_s

    async def play(self, client):
        self.inject("lender_killed", OUTAGE_S)
        back_s = self.kernel.now_s + OUTAGE_S
        during = await self._submit(client, "during")
        await asyncio.sleep(back_s + self._pause_s - self.kernel.now_s)
        return [during, await self._submit(client, "after")]

    async def _submit(self, client, job_id):
        try:
            await client.submit(Item(job_id), AGENT, job_id=job_id)
        except TRANSIENT as error:
            return str(error)
        return ""
