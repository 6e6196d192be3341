"""Hosts of tallies that die, freeze and restart under load, while every call is retried until it succeeds."""

from __future__ import annotations

import asyncio
import random
import signal
from collections import Counter
from typing import Any

from autogen_core.exceptions import UndeliverableException

from tests.support.actors import start
from tests.support.agents import agent
from tests.support.clusters import Cluster, eventually
from tests.support.databases import Server
from tests.support.fault_messages import Add, Added
from tests.support.processes import Launch, Program
from zmqagents import BackpressureError, PeerLost, StateError, ZmqAgentRuntime

KEYS = 20
CALLERS = 25
PAUSE_S = 0.05  # of each caller between two calls: 500 calls a second on a quiet machine
_AGAIN = (PeerLost, StateError, UndeliverableException, BackpressureError)


class Load:
    """Callers that add to tallies; each call has its own message id, and is retried with it until it succeeds."""

    def __init__(self, runtime: ZmqAgentRuntime) -> None:
        self._runtime = runtime
        self._resting = False
        self.answered: Counter[str] = Counter()
        """Calls by tally."""
        self.repeated = 0
        self._callers = [asyncio.create_task(self._call(number)) for number in range(CALLERS)]

    async def rest(self) -> None:
        """Return when all calls are answered."""
        self._resting = True
        await asyncio.gather(*self._callers)

    async def _call(self, caller: int) -> None:
        number = 0
        while not self._resting:
            number += 1
            key = str((caller + number) % KEYS)
            while not await self._is_answered(key, f"{caller}/{number}", number):
                self.repeated += 1
                await asyncio.sleep(0.01)
            self.answered[key] += 1
            await asyncio.sleep(PAUSE_S)

    async def _is_answered(self, key: str, message_id: str, number: int) -> bool:
        try:
            answer = await self._runtime.send_message(Add(number), agent("tally", key), message_id=message_id)
        except _AGAIN:
            return False
        assert isinstance(answer, Added)
        return True


async def count_through_faults(
    cluster: Cluster,
    launch: Launch,
    url: str,
    faults: int,
    *,
    server: Server | None = None,
    seed: int = 0,
    frozen_s: float = 2.0,
) -> Load:
    """Kill or freeze hosts and the store's server in turn; check that each call has counted once."""
    random_ = random.Random(seed)
    settings: dict[str, Any] = {"kinds": {"tally": "tally"}, "state": url}
    hosts: list[Program] = await start(launch, cluster.name, "one", "two", **settings)
    caller = await cluster.host(discovery="mdns")
    await caller.wait_for_agents("tally", 2)
    load = Load(caller)
    for fault in range(faults):
        before = load.answered.total()
        await eventually(lambda: load.answered.total() >= before + 100)  # noqa: B023 - both have work
        if server is not None and fault % 3 == 2:
            async with server.down():
                await asyncio.sleep(0.2)
            continue
        victim = hosts.pop(0)
        if random_.random() < 0.3:
            victim.signal(signal.SIGSTOP)
            await asyncio.sleep(frozen_s)
            victim.signal(signal.SIGCONT)
            hosts.append(victim)
        else:
            victim.kill()
            hosts += await start(launch, cluster.name, f"next-{fault}", count=False, **settings)
    await load.rest()
    totals = {key: (await caller.send_message(Add(0), agent("tally", key))).total - 1 for key in load.answered}
    assert totals == load.answered
    return load
