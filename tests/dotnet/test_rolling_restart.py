"""C# agents keep their state while their hosts are replaced under load. unit/HandOffTests.cs has the single races."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from functools import partial

import pytest
from autogen_core import AgentId

from tests.dotnet.programs import MARKS, RUNTIMES
from tests.support.clusters import endpoint_of, eventually, within
from tests.support.effort import soak
from tests.support.tallies import Increment, Tally

pytestmark = [*MARKS, pytest.mark.parametrize("runtime", [RUNTIMES[0], *soak(*RUNTIMES[1:])])]

KEYS = 400  # more than move at a time


class Load:
    """Python and C# callers that increment the tallies, and count their responses."""

    def __init__(self, python, sharp):
        self.python, self.sharp = python, sharp
        self.counts = Counter()
        self.is_on = True

    async def __aenter__(self):
        await within(asyncio.gather(*(self.increment(str(key)) for key in range(KEYS))))
        await self.sharp.tell("keep_calling", keys=KEYS)
        self.callers = asyncio.gather(*(self.keep_calling(random.Random(seed)) for seed in range(8)))
        return self

    async def __aexit__(self, *error):
        self.is_on = False
        await self.sharp.tell("stop_calling")
        await within(self.callers)
        report = (await self.sharp.report("keep_calling"))["value"]
        assert report["counts"]
        assert not report["errors"], report["errors"][:3]
        self.counts.update(report["counts"])

    async def increment(self, key, delay_ms=0):
        await self.python.send_message(Increment(1, delay_ms), AgentId("tally", key))
        self.counts[key] += 1

    async def keep_calling(self, chance):
        while self.is_on:
            await self.increment(str(chance.randrange(KEYS)), chance.randrange(30))
            await asyncio.sleep(0.005)

    async def goes_on(self):
        wanted = self.counts.total() + 100
        await eventually(lambda: self.callers.done() or self.counts.total() > wanted)

    async def stored(self):
        calls = (self.python.send_message(Increment(0), AgentId("tally", key)) for key in self.counts)
        return dict(zip(self.counts, await within(asyncio.gather(*calls)), strict=True))


async def stop(host):
    await host.tell("stop")
    await host.report("stopped")
    assert "ends with this process" not in host.stderr


@pytest.fixture
async def python(cluster):
    return await cluster.host()


@pytest.fixture
def start(cluster, python, start_actor):
    return partial(start_actor, cluster=cluster.name, seeds=endpoint_of(python))


async def test_rolling_restart_under_load_loses_no_update_and_fails_no_call(python, start):
    hosts = [await start(type="tally"), await start(type="tally")]
    async with Load(python, await start()) as load:
        for _ in range(2):  # a process joins while the oldest one waits for a slow handler
            slow = load.increment("0", delay_ms=2000)
            _, new, _ = await within(asyncio.gather(slow, start(type="tally"), stop(hosts.pop(0))))
            hosts.append(new)
            await load.goes_on()
        await asyncio.gather(start(type="tally"), start(type="tally"))
        await asyncio.gather(*map(stop, hosts))  # the home and its successor at once
        await load.goes_on()

    assert await load.stored() == load.counts


async def test_host_hands_over_to_a_successor_that_it_has_not_heard_of_yet(cluster, python, start):
    host = await start(type="tally")
    await python.send_message(Increment(7), AgentId("tally", "ann"))
    await cluster.host(Tally)
    await stop(host)
    assert await python.send_message(Increment(0), AgentId("tally", "ann")) == 7


async def test_python_host_takes_the_states_over_under_load(cluster, python, start):
    host = await start(type="tally")
    async with Load(python, await start()) as load:
        await load.goes_on()
        await cluster.host(Tally)
        await load.goes_on()
        await stop(host)
        await load.goes_on()

    assert await load.stored() == load.counts
