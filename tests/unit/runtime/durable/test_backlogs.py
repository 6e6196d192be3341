"""A backlog, many hosts and many waiters cost nothing for the jobs of others."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from unittest import mock

import pytest
from autogen_core import AgentId
from msgspec.structs import replace

from tests.support import phases
from tests.support.clusters import eventually, node_of, within
from tests.support.internals import lifecycle_of, limit_scheduler
from tests.support.timeouts import NEVER_S
from tests.twins.records import MemoryRecordStore
from tests.unit.runtime.durable.workers import SERIAL, WORKER, Serial, Work, Worker, gates, started
from zmqagents import JobCancelledError, JobNotFoundError, concurrency
from zmqagents.errors import StoreError
from zmqagents.runtime.durable.core.message import Body, DurableMessage, Kind, Wait, encode
from zmqagents.runtime.durable.scheduler import reader, scheduler
from zmqagents.runtime.durable.scheduler.due_queue import DueQueue
from zmqagents.runtime.durable.store import retries, storage
from zmqagents.runtime.schema import key_of

NAMES = [f"{number:03}" for number in range(120)]


@pytest.fixture(autouse=True)
def _small_limits(monkeypatch):
    limit_scheduler(
        monkeypatch,
        sweep_s=0.05,
        leader_grace_ms=500,
        page_size=8,
        max_in_flight=16,
        max_in_flight_per_agent=4,
        max_waiting_per_agent=8,
        max_waiting=30,
    )


@pytest.fixture
def reads(monkeypatch):
    """How many headers were read from each queue, and how many jobs by their keys."""
    counts, queued, get = Counter(), MemoryRecordStore.queued_records, MemoryRecordStore.get_records
    listed = MemoryRecordStore.list_records

    async def queued_records(self, queue, after, limit):
        records = await queued(self, queue, after, limit)
        counts[queue] += len(records)
        return records

    async def get_records(self, keys):
        counts["records"] += sum(key.startswith("message/") for key in keys)
        return await get(self, keys)

    async def list_records(self, prefix, after, limit):
        counts["records"] += prefix.startswith("message/") and prefix in self.data.records
        return await listed(self, prefix, after, limit)

    monkeypatch.setattr(MemoryRecordStore, "list_records", list_records)
    monkeypatch.setattr(MemoryRecordStore, "queued_records", queued_records)
    monkeypatch.setattr(MemoryRecordStore, "get_records", get_records)
    return counts


def queues_of(data):
    return Counter(record.queue for record in data.records.values())


async def submit_all(runtime, names=NAMES, agent=SERIAL, **options):
    return [await runtime.submit(Work(name, gate="g"), agent, **options) for name in names]


def results(jobs):
    return asyncio.gather(*(job.result() for job in jobs))


async def test_backlog_leaves_the_type_queue_and_runs_in_order(host, data):
    jobs = await submit_all(host)
    await eventually(lambda: queues_of(data)["pending/serial"] <= 12)
    assert await (await host.submit(Work("other"), AgentId("serial", "2"))).result() == "OTHER"
    gates["g"].set()
    await results(jobs)
    assert [name for name in started if name != "other"] == NAMES


async def test_backlog_stays_in_order_while_it_is_filled_and_emptied(host, data):
    data.delay_s = 0.0002
    jobs = await submit_all(host, NAMES[:40])
    gates["g"].set()
    await results([*jobs, *await submit_all(host, NAMES[40:])])
    assert started == NAMES


async def test_next_host_continues_a_backlog_in_order(host, caller, start_host):
    jobs = await submit_all(caller, NAMES[:100])
    await host.stop()
    started.clear()
    await start_host()
    jobs += await submit_all(caller, NAMES[100:])
    gates["g"].set()
    await results(jobs)
    assert started == NAMES


async def test_next_host_finds_a_job_that_leaves_the_backlog_while_it_reads(
    host, caller, start_host, data, monkeypatch
):
    jobs = await submit_all(caller, NAMES[:40])
    await host.stop()
    backlog = [one for one in data.records.values() if one.queue == "backlog/serial/1"]
    first = min(backlog, key=lambda one: (one.due_ms, one.key))
    queued_records = MemoryRecordStore.queued_records

    async def read_and_move(self, queue, after, limit):
        records = await queued_records(self, queue, after, limit)
        if queue == "pending/serial" and len(records) < limit and data.records[first.key] == first:
            data.records[first.key] = first._replace(queue=queue)  # as the former home's attempt would
        return records

    monkeypatch.setattr(MemoryRecordStore, "queued_records", read_and_move)
    limit_scheduler(monkeypatch, sweep_s=NEVER_S)
    started.clear()
    gates["g"].set()
    data.delay_s = 0.001
    await start_host()
    await results(jobs[-1:])
    assert started == NAMES[:40]


async def store_jobs(data, names, *, in_backlog, per_ms):
    """As a former home has left them. Their ids sort in reverse order."""
    records = storage.MessageStore(MemoryRecordStore(data))
    jobs = []
    for number, name in enumerate(names):
        payload = "Work", "application/json", json.dumps({"name": name}).encode()
        due_ms = 1 + number // per_ms
        job = DurableMessage(Kind.JOB, str(SERIAL), str(999 - number), "Work", number, due_ms)
        jobs.append(await records.put(replace(job, body=encode(Body(payload)))))
    moved = [job for number, job in enumerate(jobs) if in_backlog(number)]
    await reader.Backlogs(records, reader.SchedulerLimits()).add(str(SERIAL), moved)


@pytest.mark.parametrize("per_ms", [3, 20, 60])
@pytest.mark.parametrize(
    "in_backlog",
    [lambda _: False, lambda _: True, lambda number: number >= 10, lambda number: number % 3],
    ids=["none", "all", "the last", "interleaved"],
)
async def test_jobs_of_one_millisecond_run_in_order_wherever_they_are_stored(data, start_host, in_backlog, per_ms):
    await store_jobs(data, NAMES[:60], in_backlog=in_backlog, per_ms=per_ms)
    await start_host()
    await eventually(lambda: len(started) == 60)
    assert started == NAMES[:60]


async def test_page_is_bounded_however_many_jobs_are_due_in_one_millisecond(data, monkeypatch):
    monkeypatch.setattr(storage, "MAX_TIED", 16)
    await store_jobs(data, NAMES[:20], in_backlog=lambda _: False, per_ms=20)
    records = storage.MessageStore(MemoryRecordStore(data))
    first = await records.pending("serial", storage.START, 8)
    second = await records.pending("serial", first.end, 8)
    assert (len(first.messages), len(second.messages), second.end) == (16, 4, None)


async def test_woken_job_does_not_overtake_its_agents_backlog(data, start_host):
    await store_jobs(data, NAMES[:40], in_backlog=lambda number: number < 39, per_ms=1)
    records = storage.MessageStore(MemoryRecordStore(data))
    last = await records.get(key_of(str(SERIAL), Kind.JOB, str(999 - 39)))
    await records.swap(last, phases.suspended(last, Wait("sleep", "pause", 0, last.due_ms), 1))
    await start_host()
    await eventually(lambda: len(started) == 40)
    assert started == NAMES[:40]


@pytest.mark.parametrize("is_agent_busy", [False, True])
@pytest.mark.parametrize("was_stored", [False, True])
async def test_job_that_is_submitted_again_after_a_store_error_is_not_overtaken(
    host, monkeypatch, is_agent_busy, was_stored
):
    await host.send_message(Work("activates"), SERIAL)
    if is_agent_busy:
        call = asyncio.ensure_future(host.send_message(Work("call", gate="g"), SERIAL))
        await eventually(lambda: "call" in started)
    insert = storage.MessageStore.insert_job

    async def fail(self, *arguments):
        if was_stored:
            await insert(self, *arguments)
        raise StoreError("the connection was lost")

    with monkeypatch.context() as patch:
        patch.setattr(storage.MessageStore, "insert_job", lambda *arguments: asyncio.ensure_future(fail(*arguments)))
        with pytest.raises(StoreError):
            await host.submit(Work("a"), SERIAL, job_id="a")
    jobs = [await host.submit(Work(name), SERIAL, job_id=name) for name in "abc"]
    gates["g"].set()
    await results(jobs)
    if is_agent_busy:
        await call
    assert started[-3:] == ["a", "b", "c"]


@pytest.mark.parametrize("name", ["get", "swap"])
async def test_job_is_not_overtaken_when_a_response_of_the_store_is_lost(data, start_host, monkeypatch, name):
    await store_jobs(data, NAMES[:12], in_backlog=lambda _: False, per_ms=1)
    request = getattr(storage.MessageStore, name)
    failed = []

    async def fail_once(self, subject, *arguments):
        result = await request(self, subject, *arguments)
        if not failed and getattr(subject, "key", subject).endswith("998"):
            failed.append(subject)
            raise StoreError("the response was lost")
        return result

    monkeypatch.setattr(storage.MessageStore, name, fail_once)
    await start_host()
    await eventually(lambda: len(started) == 12)
    assert failed
    assert started == NAMES[:12]


async def test_jobs_stored_without_a_host_are_moved_to_a_backlog(wired, data, start_host):
    caller = await wired.host(state=MemoryRecordStore(data))
    jobs = await submit_all(caller)
    other = await caller.submit(Work("other"), AgentId("serial", "2"))
    await start_host()
    assert await other.result() == "OTHER"
    gates["g"].set()
    await results(jobs)
    assert [name for name in started if name != "other"] == NAMES


async def test_marker_of_an_empty_backlog_is_deleted(host, start_host, data, monkeypatch):
    jobs = await submit_all(host)
    gates["g"].set()
    await results(jobs)
    assert queues_of(data)["backlogs/serial"] == 1
    limit_scheduler(monkeypatch, marker_lifetime_ms=0)
    await start_host()
    await eventually(lambda: not queues_of(data)["backlogs/serial"])


async def test_tenant_with_more_agents_than_fit_in_memory_does_not_delay_others(start_host):
    @concurrency(fair_by=lambda agent: agent.key.partition("-")[0])
    class Tenanted(Worker):
        pass

    host = await start_host(Tenanted)
    jobs = [await host.submit(Work(name, gate="g"), AgentId("tenanted", f"big-{name}")) for name in NAMES]
    for name, in_s in (("now", 0), ("later", 0.05)):
        assert await (await host.submit(Work(name), AgentId("tenanted", "small-1"), in_s=in_s)).result() == name.upper()
    gates["g"].set()
    assert await results(jobs) == NAMES


async def test_delayed_jobs_beyond_memory_run_in_order(start_host, monkeypatch):
    limit_scheduler(monkeypatch, max_upcoming=10)
    host = await start_host()
    gates["g"].set()
    await results(await submit_all(host, in_s=0.2))
    assert started == NAMES


async def test_hosts_share_one_read_of_each_delayed_job(start_host, monkeypatch, reads):
    limit_scheduler(monkeypatch, lookahead_ms=1_000)
    readers, read_page = Counter(), reader.QueueReader._advance

    def advance(self, page, *arguments):
        readers[self] += len(page.messages)
        return read_page(self, page, *arguments)

    hosts = [await start_host(Worker) for _ in range(4)]
    await asyncio.gather(*(host.wait_for_agents("worker", 4) for host in hosts))
    jobs = [await hosts[0].submit(Work(name), AgentId("worker", name), in_s=1.5) for name in NAMES[:40]]
    monkeypatch.setattr(reader.QueueReader, "_advance", advance)
    await results(jobs)
    assert len(+readers) == 1


async def test_delayed_jobs_run_although_the_leader_is_silent(start_host, monkeypatch):
    monkeypatch.setattr(scheduler.Scheduler, "share", lambda *_: None)
    limit_scheduler(monkeypatch, lookahead_ms=100)
    hosts = [await start_host(Worker) for _ in range(3)]
    await hosts[0].wait_for_agents("worker", 3)
    jobs = [await hosts[0].submit(Work(name), AgentId("worker", name), in_s=0.3) for name in NAMES[:20]]
    assert await results(jobs) == NAMES[:20]


async def test_added_host_takes_the_queued_jobs_of_agents_that_do_not_exist_yet(wired, start_host, monkeypatch):
    limit_scheduler(monkeypatch, max_in_flight=64)
    await start_host(drain_timeout_s=0.1)
    caller = await wired.host()
    jobs = [await caller.submit(Work(name, gate="g"), AgentId("serial", name)) for name in NAMES[:30]]
    await eventually(lambda: len(started) == 2)
    await start_host(Serial)
    await eventually(lambda: len(started) == 4)
    gates["g"].set()
    assert await results(jobs) == NAMES[:30]
    assert len(started) == 30


async def test_waiters_share_one_request_and_do_not_poll(caller, reads):
    jobs = await submit_all(caller, agent=WORKER, in_s=3_600)
    waits = [asyncio.ensure_future(wait) for job in jobs for wait in (job.result(), anext(job.parts()))]
    # The first waiter has a request of its own, and all others share a poll.
    await eventually(lambda: reads["records"] == 3 * len(jobs) and len(node_of(caller).pending) == 2)
    assert await caller.send_message(Work("call"), WORKER) == "CALL"
    await asyncio.sleep(0.3)  # longer than the pause of any poll
    assert reads["records"] == 3 * len(jobs)
    await asyncio.gather(*(job.cancel() for job in jobs))
    assert {type(error) for error in await asyncio.gather(*waits, return_exceptions=True)} == {JobCancelledError}


async def test_waiters_log_an_outage_once_for_their_agent_type(caller, data, caplog):
    jobs = await submit_all(caller, agent=WORKER, in_s=10)
    gates["g"].set()
    data.is_away = True
    results = asyncio.gather(*(job.result() for job in jobs))
    await asyncio.sleep(5)
    data.is_away = False
    assert await results == [name.upper() for name in NAMES]
    assert caplog.text.count("still waiting for job") == 1


async def test_reader_of_a_job_that_waits_for_its_turn_learns_of_its_cancellation(caller):
    _, second = await submit_all(caller, "ab")
    reading = asyncio.ensure_future(anext(second.parts()))
    await eventually(lambda: started and len(node_of(caller).pending) == 1)
    await second.cancel()
    with pytest.raises(JobCancelledError):
        await reading


async def test_abandoned_wait_leaves_its_caller_idle(caller):
    [job] = await submit_all(caller, "a")
    with pytest.raises(TimeoutError):
        await job.result(0.05)
    await eventually(lambda: not len(node_of(caller).pending))


async def test_job_that_can_start_at_once_is_written_twice(host, monkeypatch):
    await host.send_message(Work("activates"), SERIAL)
    queues, transact = [], MemoryRecordStore.transact

    async def record(self, transactions):
        queues.extend(write.record.queue for one in transactions for write in one.writes if "\x1fjob" in write.key)
        return await transact(self, transactions)

    monkeypatch.setattr(MemoryRecordStore, "transact", record)
    await (await host.submit(Work("a"), SERIAL)).result()
    assert queues == ["pending/serial", "finished"]


@pytest.mark.parametrize("due_ms", [0, 1])
async def test_job_that_is_written_without_a_notice_is_found(host, data, due_ms):
    job = await host.submit(Work("a"), WORKER, in_s=3_600)
    records = storage.MessageStore(MemoryRecordStore(data))
    stored = await records.get(key_of(str(WORKER), Kind.JOB, job.id))
    await records.swap(stored, replace(stored, due_ms=due_ms))
    assert await job.result() == "A"


async def test_result_of_a_forgotten_job_is_not_served_from_memory(host):
    job = await host.submit(Work("a"), WORKER)
    await eventually(lambda: not lifecycle_of(host).running.durable.executor and started)
    await host.forget(WORKER)
    with pytest.raises(JobNotFoundError):
        await job.result()


async def test_stop_does_not_spin_when_a_backlog_is_yet_to_be_read(host, data, monkeypatch):
    monkeypatch.setattr(retries, "RETRY_S", 0.01)
    await host.submit(Work("long", gate="never"), AgentId("serial", "2"))
    await submit_all(host, NAMES[:40])
    await eventually(lambda: queues_of(data)["pending/serial"] <= 13)
    queued_records = MemoryRecordStore.queued_records

    async def fail_for_backlogs(self, queue, after, limit):
        if queue.startswith("backlog/"):
            raise StoreError("the store is down")
        return await queued_records(self, queue, after, limit)

    monkeypatch.setattr(MemoryRecordStore, "queued_records", fail_for_backlogs)
    gates["g"].set()
    await asyncio.sleep(0.1)
    with mock.patch.object(DueQueue, "_synchronize", autospec=True, side_effect=DueQueue._synchronize) as refills:
        await within(host.stop(), 2)
    assert not refills.call_count
