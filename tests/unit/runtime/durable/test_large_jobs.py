"""Jobs with large messages fill the declared slots, take bounded memory, and don't hold up small ones."""

import asyncio

import pytest
from autogen_core import AgentId

from tests.support.clusters import eventually, within
from tests.support.internals import limit_scheduler
from tests.unit.runtime.durable.workers import WORKER, Work, Worker, started
from zmqagents import concurrency, placement
from zmqagents.runtime.durable.scheduler.fair_shares import WEIGHT_BYTES

SHARE = 2
CAPACITY = 32 * SHARE
SETTLE_S = 1  # of virtual time


@placement("least_loaded")
@concurrency(per_process=2)
class Reader(Worker):
    pass


@concurrency(per_process=1)
class Single(Worker):
    pass


@pytest.fixture(autouse=True)
def _small_limits(monkeypatch):
    limit_scheduler(monkeypatch, max_in_flight=CAPACITY, max_in_flight_per_agent=SHARE)


async def submit_large(runtime, agents, weight=SHARE):
    for agent in agents:
        await runtime.submit(Work("large", gate="g" * WEIGHT_BYTES * weight), agent)
    await asyncio.sleep(SETTLE_S)


def agents_of(agent_type, count):
    return [AgentId(agent_type, f"large{number}") for number in range(count)]


@pytest.mark.parametrize("limit", ["per_agent", "per_process", "per_cluster"])
async def test_large_jobs_of_one_agent_fill_its_slots(start_host, limit):
    await submit_large(await start_host(concurrency={"worker": {limit: 2}}), [WORKER] * 4)
    assert len(started) == 2


async def test_host_that_joins_gets_large_jobs_although_their_home_stays(start_host, monkeypatch):
    limit_scheduler(monkeypatch, max_in_flight=256, max_in_flight_per_agent=8)
    monkeypatch.setattr(
        "zmqagents.protocol.members.directory.rendezvous_home", lambda _, hosts: max(hosts, key=lambda host: host[1])[0]
    )
    await submit_large(await start_host(Reader, weight=101), [AgentId("reader", "default")] * 6, weight=8)
    assert len(started) == 2
    await start_host(Reader, weight=100)
    await eventually(lambda: len(started) == 4)


async def test_host_with_one_slot_holds_four_of_the_largest_messages(start_host):
    host = await start_host(Single)
    await submit_large(host, agents_of("single", 8), weight=CAPACITY // 2)
    [queue] = (await host.stats()).queues
    assert (queue.running, queue.depth) == (1, 3)


async def test_small_job_starts_while_large_ones_use_all_capacity(host):
    await submit_large(host, agents_of("worker", 34))
    assert await within((await host.submit(Work("small"), WORKER)).result()) == "SMALL"
    assert started.count("large") == 32


async def test_small_job_starts_when_a_new_host_finds_it_behind_large_ones(start_host):
    submitter = await start_host(Single)
    await submit_large(submitter, agents_of("worker", 34))
    job = await submitter.submit(Work("small"), WORKER)
    await start_host(Worker)
    assert await within(job.result()) == "SMALL"
    assert started.count("large") == 32
