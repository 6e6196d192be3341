"""What hosts read, send and store again when the cluster changes, and what they must still find."""

import asyncio

import pytest
from autogen_core import AgentId, TypeSubscription

from tests.support.clusters import eventually, node_of
from tests.support.internals import limit_scheduler
from tests.twins.records import MemoryRecordStore
from tests.unit.runtime.durable.books import NOTES, Book, Desk, Note
from tests.unit.runtime.durable.workers import Work, Worker, started
from zmqagents.runtime.durable.hosts.absent_types import FEW_SUBSCRIPTIONS
from zmqagents.runtime.durable.housekeeping import UPKEEP_S
from zmqagents.runtime.durable.scheduler.reader import QueueReader

pytestmark = pytest.mark.slow


def take_messages(data):
    """Remove the stored messages. Putting them back is a late write of which nobody is told."""
    return {key: data.records.pop(key) for key in list(data.records) if key.startswith("message/")}


async def test_event_that_a_partial_read_finds_does_not_overtake_an_older_one(wired, start_host, data, monkeypatch):
    limit_scheduler(monkeypatch, sweep_s=100, lookahead_ms=240_000)
    await (await start_host(Book)).stop()
    publisher = await start_host(Desk)
    await publisher.publish_message(Note(1), NOTES, durable=True)
    await asyncio.sleep(10)
    await publisher.publish_message(Note(2), NOTES, durable=True)
    events = take_messages(data)
    await start_host(Book)
    script = await wired.host()
    await asyncio.sleep(2)
    data.records.update(events)
    await script.stop()
    await eventually(lambda: len(started) == 2)
    assert started == [1, 2]


async def test_next_pass_over_a_long_queue_sends_a_job_that_its_home_has_missed(start_host, data, monkeypatch):
    limit_scheduler(monkeypatch, page_size=4, sweep_s=0.5)
    submitter = await start_host(Desk)
    for number in range(40):
        await submitter.submit(Work("early", gate="g"), AgentId("worker", str(number)))
        await asyncio.sleep(0.002)
    jobs = take_messages(data)
    data.records.update(list(jobs.items())[::2])
    for _ in range(2):
        await start_host(Worker, drain_timeout_s=0.1)
    await asyncio.sleep(2.2)
    data.records.update(list(jobs.items())[1::2])
    await asyncio.sleep(0.6)
    assert len(started) == 40


async def test_hosts_wait_for_the_leaders_pass_after_a_slow_read(start_host, data, monkeypatch):
    limit_scheduler(monkeypatch, page_size=2)
    hosts = [await start_host(Worker, drain_timeout_s=0.1) for _ in range(3)]
    for number in range(30):
        await hosts[0].submit(Work("long", gate="g"), AgentId("worker", str(number)))
        await asyncio.sleep(0.002)
    await asyncio.sleep(35)
    passes, advance = [], QueueReader._advance

    def counted(reader, page, after_ms, horizon_ms):
        if after_ms < 0 and not reader._is_leading:
            passes.append(reader)
        return advance(reader, page, after_ms, horizon_ms)

    monkeypatch.setattr(QueueReader, "_advance", counted)
    data.delay_s = 0.1
    await hosts[0].stop()
    await asyncio.sleep(15)
    assert len(passes) == len(set(passes)) == 2


# -- subscriptions -------------------------------------------------------------------------------------------------


@pytest.fixture
async def subscribers(start_host):
    """Hosts of a type with many subscriptions, which the last has added. The first is the leader."""
    hosts = [await start_host(Worker) for _ in range(3)]
    await hosts[0].wait_for_agents("worker", 3)
    leader = node_of(hosts[0]).directory.home("worker/")
    hosts.sort(key=lambda host: node_of(host).node_id != leader)
    for number in range(FEW_SUBSCRIPTIONS + 1):
        await hosts[-1].add_subscription(TypeSubscription(f"topic{number}", "worker"))
    await asyncio.sleep(2 * UPKEEP_S)
    return hosts


async def test_change_of_many_subscriptions_is_stored_once(subscribers, data, monkeypatch):
    written, transact = [], MemoryRecordStore.transact

    async def recorded(store, transactions):
        written.extend(write.key for one in transactions for write in one.writes)
        return await transact(store, transactions)

    monkeypatch.setattr(MemoryRecordStore, "transact", recorded)
    await subscribers[-1].add_subscription(TypeSubscription("latest", "worker"))
    await asyncio.sleep(2 * UPKEEP_S)
    assert b"latest" in data.records["subscriptions/worker"].header
    assert written.count("subscriptions/worker") == 1


@pytest.mark.parametrize("stops", [False, True])
async def test_other_hosts_store_a_subscription_that_the_leader_has_not(subscribers, data, stops):
    outdated = data.records["subscriptions/worker"]
    await subscribers[-1].add_subscription(TypeSubscription("latest", "worker"))
    await asyncio.sleep(1)
    data.records["subscriptions/worker"] = outdated
    await (subscribers[1].stop() if stops else asyncio.sleep(UPKEEP_S))
    assert b"latest" in data.records["subscriptions/worker"].header
