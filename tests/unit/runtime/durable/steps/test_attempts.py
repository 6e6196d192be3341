"""What counts against a job, and what doesn't."""

from __future__ import annotations

import asyncio
from functools import reduce
from unittest.mock import Mock

import pytest
from autogen_core import AgentId
from msgspec.structs import replace

from tests.support import phases
from tests.support.clusters import eventually, within
from tests.support.internals import lifecycle_of
from tests.twins.records import MemoryRecordStore
from tests.unit.runtime.durable.books import NOTES, Book, Note
from tests.unit.runtime.durable.steps.scripts import ACTOR, SOLOIST, Actor, Soloist, calls, paid, reach, script
from tests.unit.runtime.durable.workers import Worker, gates
from zmqagents import JobFailedError, step
from zmqagents.runtime.dispatch import failures, ordering
from zmqagents.runtime.durable.core import message
from zmqagents.runtime.durable.core import transitions as t
from zmqagents.runtime.durable.core.message import DurableMessage, Kind, Wait, decode_header
from zmqagents.runtime.durable.replay.journal import Journal
from zmqagents.runtime.durable.store import retries
from zmqagents.state.engine import RejectedError

JOB = DurableMessage(Kind.JOB, "actor/1", "1", "str", created_us=1, due_ms=1)


@pytest.fixture(autouse=True)
def _retry_quickly(monkeypatch):
    monkeypatch.setattr(failures, "BACKOFF_MS", 2)
    monkeypatch.setattr(ordering, "PAUSE_S", 0)
    monkeypatch.setattr(retries, "RETRY_S", 0.01)


async def hang(_=None):
    await gates["end"].wait()


def stored(data, job):
    return decode_header(data.records[message.key_of(str(job.agent), Kind.JOB, job.id)].header)


@pytest.mark.parametrize(
    ("during", "survived"),
    [
        (lambda job: job, 2),
        (lambda job: phases.after(job, t.JournalWritten((), is_closing=False, has_progressed=True)), 49),
        (lambda job: replace(job, waits=(Wait("job", "child", 1),)), 49),
    ],
)
def test_crashes_make_a_dead_letter_later_if_the_job_progresses_or_only_waits(during, survived):
    def crash(job, number):
        return phases.after(during(phases.started(job, runner=bytes([number]))), t.Crashed(b"survivor"))

    job = reduce(crash, range(survived), JOB)
    assert (job.dead, crash(job, survived).dead) == (False, True)


async def test_new_step_resets_the_crashes_but_a_replayed_one_does_not(start_host, kill, data):
    async def progressing(_):
        for number in range(min(calls["progressing"], 2)):
            await step(f"part-{number}", paid, "part")
        calls["hanging"] += 1
        await hang()

    host, crashes = await start_host(Actor), []
    job = await host.submit(script(progressing), ACTOR)
    for count in 1, 2, 3:
        await eventually(lambda: calls["hanging"] == count)  # noqa: B023
        crashes.append(stored(data, job).crashes)
        kill(host)
        host = await start_host(Actor)
    assert crashes == [0, 0, 1]


async def test_job_that_only_awaits_a_child_is_not_blamed(start_host, kill, data):
    async def parent(agent):
        await (await agent.runtime.submit(script(hang), SOLOIST, job_id="child", in_s=60)).result()

    host = await start_host(Actor, Soloist)
    job = await host.submit(script(parent), ACTOR)
    await eventually(lambda: stored(data, job).waits)
    assert [(one.kind, one.name) for one in (await job.status()).waiting_for] == [("job", "soloist/1 child")]
    kill(host)
    await start_host(Actor, Soloist)
    await eventually(lambda: calls["parent"] == 2)
    assert (stored(data, job).crashes, stored(data, job).losses) == (0, 1)


async def test_kill_during_the_drain_of_the_only_worker_is_no_crash(start_host, kill, data):
    host = await start_host(Actor, drain_timeout_s=30)
    job = await host.submit(script(hang), ACTOR)
    await eventually(lambda: calls["hang"])
    stopping = asyncio.ensure_future(host.stop())
    await eventually(lambda: any(b"stopping" in record.header for record in data.heartbeats.values()))
    kill(host)
    await start_host(Actor)
    await eventually(lambda: calls["hang"] == 2)
    assert (stored(data, job).attempts, stored(data, job).crashes, stored(data, job).losses) == (1, 0, 0)
    stopping.cancel()
    gates["end"].set()


async def test_child_on_its_parents_agent_does_not_stall_a_drain(start_host):
    async def child(_):
        return "done"

    async def parent(agent):
        await gates["submit"].wait()
        return await (await agent.runtime.submit(script(child), agent.id, job_id="child")).result()

    old = await start_host(Actor, drain_timeout_s=3_600)
    job = await old.submit(script(parent), ACTOR)
    await eventually(lambda: calls["parent"])
    job = (await start_host(Actor)).job(ACTOR, job.id)
    stopping = asyncio.ensure_future(old.stop())
    await eventually(lambda: lifecycle_of(old).running.durable.records.scheduler.closed)
    gates["submit"].set()
    await within(stopping)
    assert (await job.result(), (await job.status()).attempts) == (repr("'done'"), 1)


@pytest.mark.parametrize("needs", ["child", "call", "event", "commit"])
async def test_outage_of_the_store_costs_no_attempt_and_keeps_the_order(host, data, needs):
    async def noop(_):
        pass

    async def first(agent):
        await gates["start"].wait()
        if calls["first"] == 1:
            data.is_away = True
            asyncio.get_running_loop().call_later(0.1, setattr, data, "is_away", False)
        if needs == "child":
            await agent.runtime.submit(script(noop), ACTOR, job_id="child")
        elif needs == "call":
            await agent.send_message(script(noop), ACTOR)
        elif needs == "event":
            await agent.runtime.publish_message(Note(1), NOTES, durable=True)
        agent.notes.append("first")

    async def second(agent):
        return agent.notes

    await Book.register(host, "book", Book)
    jobs = [await host.submit(script(function), SOLOIST) for function in (first, second)]
    await eventually(lambda: calls["first"])
    gates["start"].set()
    assert [await job.result() for job in jobs] == ["None", "['first']"]
    runs = 1 if needs == "child" else 2  # its entry in the journal waits out the outage
    assert ((await jobs[0].status()).attempts, calls["first"]) == (1, runs)


async def test_row_that_the_store_rejects_is_no_outage(host, monkeypatch):
    async def claim(*_):
        raise RejectedError("the row is damaged")

    monkeypatch.setattr(MemoryRecordStore, "claim", claim)
    monkeypatch.setattr(failures, "MAX_LOST_COMMITS", 2)
    with pytest.raises(JobFailedError, match="the row is damaged"):
        await (await host.submit(script(hang), ACTOR)).result()


async def test_job_waits_for_a_lost_peer_and_a_known_type_without_a_host(start_host, kill, data):
    async def calling(agent):
        return await agent.send_message(script(hang), SOLOIST)

    host, callee = await start_host(Actor, discovery_timeout_s=0.01), await start_host(Soloist)
    job = await host.submit(script(calling), ACTOR)
    await eventually(lambda: calls["hang"])
    kill(callee)
    await eventually(lambda: "AgentNotFound" in (stored(data, job).error or ""))
    gates["end"].set()
    await start_host(Soloist)
    assert (await job.result(), (await job.status()).attempts) == (repr("None"), 1)
    assert "PeerLost" in stored(data, job).history[0].outcome


async def test_call_to_a_type_that_nobody_has_hosted_fails_the_job(start_host):
    async def misspelt(agent):
        await agent.send_message("hello", AgentId("acotr", "1"))

    job = await (await start_host(Actor, discovery_timeout_s=0.01)).submit(script(misspelt), ACTOR)
    assert "AgentNotFound" in (await reach(job, "failed")).last_error


@pytest.mark.parametrize("failures", [3, 8])
async def test_failed_activation_is_retried_and_then_makes_a_dead_letter(start_host, failures):
    async def noop(_):
        pass

    def create():
        calls["factory"] += 1
        if calls["factory"] <= failures:
            raise ConnectionError("the tool server is down")
        return Actor()

    host = await start_host(Soloist)
    await Actor.register(host, "actor", create)
    job = await host.submit(script(noop), ACTOR)
    if failures == 8:
        with pytest.raises(JobFailedError, match="can't be activated: ConnectionError"):
            await job.result()
        assert await job.retry()
    assert (await job.result(), calls["noop"]) == ("None", 1)


async def test_reminder_outlasts_a_failed_activation_and_a_lost_peer(start_host, kill):
    async def calling(agent):
        calls[await agent.send_message(script(hang), SOLOIST)] += 1

    def create():
        calls["factory"] += 1
        if calls["factory"] == 1:
            raise ConnectionError
        return Actor()

    callee, host = await start_host(Soloist), await start_host(Worker)
    await Actor.register(host, "actor", create)
    await host.remind(ACTOR, script(calling), in_s=0)
    await eventually(lambda: calls["hang"])
    kill(callee)
    await eventually(lambda: calls["calling"] == 2)
    gates["end"].set()
    await start_host(Soloist)
    await eventually(lambda: calls["None"])


async def test_journal_settles_when_its_write_is_aborted_before_it_has_begun(monkeypatch):
    journal = Journal(Mock(), JOB, is_abandoned=bool, tokens=[], commit_events=Mock())
    monkeypatch.setattr(journal, "_next_changes", lambda: Mock(needs_events=True))
    written = asyncio.Event()
    journal.write_soon(written.set, at_once=True)
    journal.abort()
    await within(journal.settle(), 1)
    assert written.is_set()
