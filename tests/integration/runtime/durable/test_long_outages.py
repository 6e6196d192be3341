"""Outages in real time, which outlast the default timeouts."""

import asyncio
import signal

import pytest
from autogen_core import AgentId, TopicId

from tests.integration.runtime.durable.ledgers import numbers_of, start_worker
from tests.support.clusters import within

pytestmark = [pytest.mark.integration, pytest.mark.soak]

KEYS = "abcd"
PER_S = 5


async def publish(runtime, first_s, last_s, **options):
    for number in range(first_s * PER_S, last_s * PER_S):
        await asyncio.sleep(1 / PER_S)
        for key in KEYS:
            await runtime.publish_message(number, TopicId("numbers", key), **options)


@pytest.mark.parametrize("engine", ["redis", "postgresql"])
async def test_events_and_jobs_wait_for_a_store_that_is_down_for_a_minute(cluster, launch, request, engine):
    server = request.getfixturevalue(f"{engine}_server")
    caller, url = await cluster.host(), server.fresh_url()
    for _ in range(2):
        await start_worker(cluster, launch, url)
    await caller.wait_for_agents("ledger", 2)
    await publish(caller, 0, 1)
    jobs = [await caller.submit(number, AgentId("ledger", "jobs")) for number in range(100)]
    results = asyncio.gather(*(job.result() for job in jobs))
    async with server.down():
        await publish(caller, 1, 61)
    await publish(caller, 61, 62)
    await within(results)
    numbers = await within(numbers_of(caller, "jobs", 100))
    assert sorted(numbers) == list(range(100))
    first_attempts = [number for number in numbers if (await jobs[number].status()).attempts == 1]
    assert first_attempts == sorted(first_attempts)
    for key in KEYS:
        assert await within(numbers_of(caller, key, 62 * PER_S)) == list(range(62 * PER_S))


async def test_durable_events_wait_for_a_subscriber_that_is_down_for_half_a_minute(cluster, launch, engine_url):
    caller = await cluster.host(state=engine_url)
    worker = await start_worker(cluster, launch, engine_url)
    await caller.wait_for_agents("ledger")
    await publish(caller, 0, 1, durable=True)
    worker.signal(signal.SIGKILL)
    await publish(caller, 1, 31, durable=True)
    await asyncio.gather(start_worker(cluster, launch, engine_url), publish(caller, 31, 40, durable=True))
    for key in KEYS:
        assert await within(numbers_of(caller, key, 40 * PER_S)) == list(range(40 * PER_S))
