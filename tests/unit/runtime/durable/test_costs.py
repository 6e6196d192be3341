"""What a job, a step and a listing ask of peers and of the store. Counts, unlike times, are the same on every run."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import aclosing
from dataclasses import dataclass

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.support.clusters import eventually
from tests.support.internals import registry_of
from tests.twins.records import MemoryRecordStore
from tests.unit.runtime.durable.workers import SERIAL, WORKER, Serial, Work, Worker, gates, started
from zmqagents import JobConflictError, step
from zmqagents.runtime.activations import state_manager
from zmqagents.runtime.durable.core.message import Kind
from zmqagents.runtime.durable.hosts.backfill import has_all_links
from zmqagents.runtime.durable.scheduler.due_queue import DueQueue
from zmqagents.runtime.durable.store import storage
from zmqagents.runtime.operations import long_polls
from zmqagents.runtime.operations.requests import Operations
from zmqagents.runtime.schema import key_of
from zmqagents.state import open_store
from zmqagents.state.engine import Engine
from zmqagents.state.records import Transaction, Write

UNFINISHED = ("queued", "running", "waiting")
_OF_JOBS = ("message/", "position/", "journal/")


@dataclass
class Steps:
    count: int


class Stepper(RoutedAgent):
    def __init__(self):
        super().__init__("Runs steps")

    @rpc
    async def on_steps(self, message: Steps, ctx: MessageContext) -> int:
        return sum([await step("one", int, 1) for _ in range(message.count)])


@pytest.fixture
def url(tmp_path):
    return f"sqlite:///{tmp_path / 'state.db'}"


@pytest.fixture
async def host(wired, url, monkeypatch):
    monkeypatch.setattr(state_manager, "FRESH_S", 3_600)  # a slow machine would add checks of the agents' versions
    runtime = await wired.host(Worker, Serial, Stepper, state=url, drain_timeout_s=0.1)
    while not await has_all_links(registry_of(runtime).store):  # noqa: ASYNC110 - the backfill would read the jobs
        await asyncio.sleep(0.01)
    return runtime


@pytest.fixture
def costs(monkeypatch):
    """Requests to peers, and the commits, written records and decoded headers of jobs."""
    counts, send, transact, decode = Counter(), Operations.send, Engine.transact, storage.upgraded_message

    def counted_send(self, *arguments, **options):
        counts["requests"] += 1
        return send(self, *arguments, **options)

    def counted_transact(self, transactions):
        records = sum(write.key.startswith(_OF_JOBS) for one in transactions for write in one.writes)
        counts.update(commits=records > 0, records=records)
        return transact(self, transactions)

    def counted_decode(record):
        counts["headers"] += 1
        return decode(record)

    monkeypatch.setattr(Operations, "send", counted_send)
    monkeypatch.setattr(Engine, "transact", counted_transact)
    monkeypatch.setattr(storage, "upgraded_message", counted_decode)
    return counts


async def run(runtime, message, agent, **options):
    return await (await runtime.submit(message, agent, **options)).result()


async def first_ids(runtime, agent, count, **options):
    ids = []
    async with aclosing(runtime.jobs(agent, **options)) as jobs:
        async for job in jobs:
            ids.append(job.id)
            if len(ids) == count:
                break
    return ids


async def submit_many(runtime, agent, names, **options):
    return await asyncio.gather(*(runtime.submit(Work(name), agent, job_id=name, **options) for name in names))


def numbered(count, start=0):
    return [str(number) for number in range(start, start + count)]


async def test_lone_job_takes_one_request_and_two_commits(caller, costs):
    await run(caller, Work("activates"), WORKER)
    costs.clear()
    await run(caller, Work("a"), WORKER)
    assert +costs == {"requests": 1, "commits": 2, "records": 3}


async def test_step_takes_one_commit_and_no_request(caller, costs):
    agent = AgentId("stepper", "1")
    await run(caller, Steps(0), agent)
    costs.clear()
    assert await run(caller, Steps(10), agent) == 10
    assert +costs == {"requests": 2, "commits": 2 + 10, "records": 3 + 1 + 2 * 10}  # and one mailbox


async def test_jobs_in_flight_share_requests_and_commits(caller, costs):
    agents = [AgentId("worker", name) for name in numbered(64)]
    await asyncio.gather(*(run(caller, Work("activates"), agent) for agent in agents))
    costs.clear()
    await asyncio.gather(*(run(caller, Work("a"), agent) for agent in agents))
    assert (costs["records"], costs["headers"]) == (3 * 64, 0)
    assert costs["requests"] <= 16
    assert costs["commits"] <= 8


async def test_steps_of_jobs_that_began_apart_share_their_commits(start_host, data, monkeypatch):
    host = await start_host(Stepper)
    commits, transact = [], MemoryRecordStore.transact
    monkeypatch.setattr(MemoryRecordStore, "transact", lambda *arguments: commits.append(1) or transact(*arguments))
    data.delay_s = 0.002
    first = await host.submit(Steps(50), AgentId("stepper", "1"))
    assert await asyncio.gather(first.result(), run(host, Steps(50), AgentId("stepper", "2"))) == [50, 50]
    assert len(commits) < 60  # taking turns, they would need 104


async def test_concurrent_submissions_start_in_order_whatever_their_size(caller, monkeypatch):
    monkeypatch.setattr(long_polls, "MAX_BRIEF", 16)
    names = [f"{number} " + "x" * (40_000 if number % 7 == 3 else 0) for number in range(60)]
    jobs = await asyncio.gather(*(caller.submit(Work(name), SERIAL) for name in names))
    await asyncio.gather(*(job.result() for job in jobs))
    assert started == names


async def test_job_that_could_start_at_once_does_not_overtake_one_that_is_being_stored(host, monkeypatch):
    await run(host, Work("first"), SERIAL)
    verdicts, can_start = iter([False]), DueQueue.can_start  # as while the type's queue is first read
    monkeypatch.setattr(DueQueue, "can_start", lambda *arguments: next(verdicts, True) and can_start(*arguments))
    await asyncio.gather(*(run(host, Work(name), SERIAL) for name in "abc"))
    assert started == ["first", *"abc"]


async def test_submission_that_fails_among_others_gets_its_own_exception(caller):
    await run(caller, Work("first"), WORKER, job_id="1")
    submissions = (caller.submit(Work(name), WORKER, job_id=name) for name in numbered(3))
    outcomes = await asyncio.gather(*submissions, return_exceptions=True)
    assert [type(one).__name__ for one in outcomes] == ["Job", JobConflictError.__name__, "Job"]


@pytest.mark.slow
@pytest.mark.parametrize("state", [None, "queued"])
async def test_page_of_jobs_reads_as_many_headers_of_many_jobs_as_of_few(wired, caller, host, url, costs, state):
    few, many = AgentId("worker", "few"), AgentId("worker", "many")
    await submit_many(caller, few, numbered(300), in_s=3_600)
    await submit_many(caller, many, numbered(2_000), in_s=3_600)
    await host.stop()
    await wired.host(Worker, state=url)
    await run(caller, Work("activates"), WORKER)
    await asyncio.sleep(0.1)  # the scheduler's first read of the queue must not be counted
    costs.clear()
    await first_ids(caller, WORKER, 1, state=UNFINISHED)
    await eventually(lambda: costs["headers"] >= 2_300)  # the home reads its type's queue, in the background
    headers = []
    for agent, count in (few, 300), (many, 2_000):
        costs.clear()
        assert await first_ids(caller, agent, 100, state=state) == numbered(100, count - 100)[::-1]
        headers.append(costs["headers"])
    assert headers == [102, 102]


async def test_listing_has_every_job_once_also_after_an_id_was_used_again(caller, url):
    await run(caller, Work("is purged"), WORKER, job_id="7")
    [job] = await submit_many(caller, WORKER, ["cancelled"], in_s=3_600)
    await job.cancel()
    store = open_store(url)
    await store.transact([Transaction([Write(key_of(str(WORKER), Kind.JOB, "7"), None, None)])])
    await store.close()
    await submit_many(caller, WORKER, numbered(1_200), in_s=3_600)
    assert [job.id async for job in caller.jobs(WORKER)] == [*numbered(1_200)[::-1], "cancelled"]
    assert [job.id async for job in caller.jobs(WORKER, state="cancelled")] == ["cancelled"]


async def test_listing_of_unfinished_jobs_reads_no_finished_one(wired, caller, host, url, costs):
    await asyncio.gather(*(job.result() for job in await submit_many(caller, SERIAL, numbered(50))))
    await submit_many(caller, SERIAL, ["later"], in_s=3_600)
    await host.stop()
    await wired.host(Serial, state=url)
    await caller.submit(Work("running", gate="g"), SERIAL, job_id="running")
    await eventually(lambda: "running" in started)
    costs.clear()
    assert await first_ids(caller, SERIAL, 10, state=UNFINISHED) == ["running", "later"]
    assert costs["headers"] <= 4  # each from the type's queue, and again for its present state
    gates["g"].set()
    await caller.job(SERIAL, "running").result()
    await caller.job(SERIAL, "later").cancel()
    assert await first_ids(caller, SERIAL, 10, state=UNFINISHED) == []
    await caller.job(SERIAL, "later").retry()
    await caller.job(SERIAL, "later").result()
    assert await first_ids(caller, SERIAL, 10, state=UNFINISHED) == []
