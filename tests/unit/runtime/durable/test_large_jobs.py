"""Jobs with large messages fill the declared slots, take bounded memory, and don't hold up small ones."""

import asyncio

import pytest
from autogen_core import AgentId

from tests.support.clusters import eventually, within
from tests.support.internals import limit_scheduler
from tests.twins.records import MemoryRecordStore
from tests.unit.runtime.durable.workers import WORKER, Work, Worker, gates, started
from zmqagents import Job, concurrency, placement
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


PHOTO = "p" * 100_000


@pytest.fixture
def photo_reads(monkeypatch):
    """For each call to the store that has returned photos, how many."""
    counts = []
    get_records = MemoryRecordStore.get_records

    async def counted(store, keys):
        records = await get_records(store, keys)
        if count := sum(record is not None and len(record.body) > len(PHOTO) for record in records):
            counts.append(count)
        return records

    monkeypatch.setattr(MemoryRecordStore, "get_records", counted)
    return counts


async def submit_photos(runtime, **options):
    gates[PHOTO].set()
    return [await runtime.submit(Work("photo", gate=PHOTO), agent, **options) for agent in agents_of("worker", 40)]


async def result_after_parts(job):
    assert [part async for part in job.parts()] == []
    return await job.result()


@pytest.mark.parametrize("wait", [Job.result, result_after_parts])
async def test_callers_wait_for_queued_jobs_without_reading_their_messages(host, caller, start_host, photo_reads, wait):
    jobs = await submit_photos(caller, in_s=40)
    results = asyncio.gather(*map(wait, jobs))
    await asyncio.sleep(SETTLE_S)
    await start_host(Worker)  # some callers have to ask again
    await asyncio.sleep(30)  # and all are due for a recheck
    assert photo_reads == []
    assert await within(results) == ["PHOTO"] * len(jobs)


async def test_status_reads_no_message(host, photo_reads):
    jobs = await submit_photos(host, in_s=40)
    assert {(await job.status()).state for job in jobs} == {"queued"}
    assert photo_reads == []


async def test_results_of_large_jobs_are_read_a_few_at_a_time(host, photo_reads):
    jobs = await submit_photos(host)
    await asyncio.sleep(5)
    photo_reads.clear()
    assert await asyncio.gather(*(job.result() for job in jobs)) == ["PHOTO"] * len(jobs)
    assert max(photo_reads) <= 16
