"""A permanent error of the store ends the retries, and no effect is repeated for it."""

from __future__ import annotations

import logging

import pytest

from tests.support.clusters import eventually, within
from tests.twins.records import MemoryRecordStore
from tests.unit.runtime.durable.books import NOTES, Book, Note
from tests.unit.runtime.durable.steps.scripts import ACTOR, SOLOIST, Actor, Soloist, calls, paid, reach, script
from tests.unit.runtime.durable.workers import gates, started
from zmqagents import JobFailedError, JobNotFoundError, step, wait_for_signal
from zmqagents.errors import StoreError
from zmqagents.runtime.dispatch import failures, inbox
from zmqagents.runtime.durable.core.message import Kind
from zmqagents.runtime.durable.scheduler import reader, scheduler
from zmqagents.runtime.durable.store import retries
from zmqagents.runtime.schema import journal_of, key_of
from zmqagents.state.engine import RejectedError


@pytest.fixture(autouse=True)
def _retry_quickly(monkeypatch):
    calls.clear()
    gates.clear()
    started.clear()
    monkeypatch.setattr(retries, "RETRY_S", 0.01)
    monkeypatch.setattr(retries, "REPAIR_S", 0.05)


@pytest.fixture
def rejected(monkeypatch):
    """The store rejects each request whose text has one of these parts."""
    parts = set()

    def rejecting(method):
        async def request(self, *arguments):
            if any(part in repr(arguments) for part in parts):
                raise RejectedError("the row is damaged")
            return await method(self, *arguments)

        return request

    for name in ("transact", "get_records", "list_records", "queued_records", "claim"):
        monkeypatch.setattr(MemoryRecordStore, name, rejecting(getattr(MemoryRecordStore, name)))
    return parts


async def test_outage_is_retried_but_a_permanent_error_is_not():
    errors = [StoreError("down"), StoreError("down"), StoreError("damaged", is_permanent=True), StoreError("unused")]

    async def request():
        raise errors.pop(0)

    with pytest.raises(StoreError, match="damaged"):
        await retries.retrying(request)


async def test_job_whose_step_is_rejected_is_a_dead_letter_and_frees_its_agent(start_host, rejected):
    async def paying(agent):
        agent.notes.append("paid")
        await step("pay", paid, "pay", "poison")
        await step("ship", paid, "ship")

    async def reading(agent):
        return agent.notes

    host = await start_host(Soloist)
    rejected.add("poison")
    job, later = await host.submit(script(paying), SOLOIST), await host.submit(script(reading), SOLOIST)
    with pytest.raises(JobFailedError, match=r"rejects a request of its attempt.*the row is damaged"):
        await within(job.result())
    assert (await within(later.result()), calls["pay"], calls["ship"]) == ("[]", 1, 0)


async def test_job_whose_mailbox_is_rejected_keeps_its_steps_for_resume(start_host, rejected):
    async def waiting(_):
        await step("pay", paid, "pay")
        if calls["waiting"] == 1:
            rejected.add("/mailbox'],)")
        return await wait_for_signal("go")

    host = await start_host(Actor)
    job = await host.submit(script(waiting), ACTOR)
    with pytest.raises(JobFailedError, match="the row is damaged"):
        await within(job.result())
    rejected.clear()
    await job.resume()
    await job.signal("go", "now")
    assert (await within(job.result()), calls["pay"], calls["waiting"]) == ("'now'", 1, 2)


async def test_job_whose_result_is_rejected_does_not_run_for_ever(start_host, rejected):
    async def returning(_):
        return "poison"

    host = await start_host(Actor)
    rejected.add("poison")
    job = await host.submit(script(returning), ACTOR)
    with pytest.raises(JobFailedError, match="the row is damaged"):
        await within(job.result())
    assert calls["returning"] <= failures.MAX_LOST_COMMITS


@pytest.mark.parametrize("is_remote", [False, True])
async def test_waiting_for_a_job_whose_record_is_rejected_raises(wired, start_host, rejected, is_remote):
    host = await start_host(Actor)
    caller = await wired.host() if is_remote else host
    job = await caller.submit("never", ACTOR, job_id="poison", in_s=3_600)
    rejected.add("poison")
    with pytest.raises(StoreError, match="the row is damaged"):
        await within(job.result())


async def test_queue_that_is_rejected_is_logged_and_read_after_its_repair(start_host, rejected, caplog, monkeypatch):
    async def greeting(_):
        return "hello"

    monkeypatch.setattr(reader, "RETRY_S", 3_600)
    rejected.add("('pending/actor'")
    host = await start_host(Actor)
    job = await host.submit(script(greeting), ACTOR)
    await eventually(
        lambda: any(one.levelno == logging.ERROR and "queue of 'actor'" in one.message for one in caplog.records)
    )
    rejected.clear()
    assert await within(job.result()) == "'hello'"


@pytest.mark.parametrize("part", ["(['book/1'],)", "(['receipt/"])
async def test_event_whose_agent_or_receipt_is_rejected_is_a_dead_letter(
    start_host, rejected, caplog, monkeypatch, part
):
    monkeypatch.setattr(failures, "EVENT_PAUSES_MS", (1,))
    monkeypatch.setattr(failures, "INBOX_ACTIVATION_PAUSES_MS", (1,))
    host = await start_host(Book)
    rejected.add(part)
    await host.publish_message(Note(1), NOTES, message_id="note", durable=True)
    await eventually(lambda: "did not reach book/1" in caplog.text and "the row is damaged" in caplog.text)


@pytest.fixture
def pauses_s(monkeypatch):
    """The pauses of the inbox before its retries, which take no time."""
    pauses_s = []
    stall = inbox._stall

    async def record(queue, pause_s):
        if not queue.must_wait:
            pauses_s.append(pause_s)
        await stall(queue, 0)

    monkeypatch.setattr(inbox, "_stall", record)
    return pauses_s


@pytest.mark.parametrize(("number", "expected_s"), [(1, [0.1, 0.2, 0.4, 0.8, 1.6, 3.2]), (666, [])])
async def test_event_backs_off_if_its_commit_is_rejected_but_not_if_its_state_is_unstorable(
    start_host, rejected, pauses_s, number, expected_s
):
    host = await start_host(Book)
    rejected.add("key='receipt/")
    await host.publish_message(Note(number), NOTES, durable=True)
    await eventually(lambda: host.dead_letters_count)
    assert (pauses_s, len(started)) == (expected_s, failures.MAX_LOST_COMMITS)


async def test_events_keep_their_order_through_a_brief_rejection_of_their_commits(start_host, rejected):
    host = await start_host(Book)
    rejected.add("key='receipt/")
    await host.publish_message(Note(1), NOTES, durable=True)
    await eventually(lambda: len(started) >= 3)
    await host.publish_message(Note(2), NOTES, durable=True)
    rejected.clear()
    await within(host.stop_when_idle())
    assert (started[-2:], host.dead_letters_count) == ([1, 2], 0)


async def test_event_runs_after_an_outage_if_the_write_check_is_rejected(start_host, rejected, data, caplog):
    host = await start_host(Book)
    await host.publish_message(Note(1, gate="g"), NOTES, durable=True)
    await eventually(lambda: started)
    rejected.add("@probe")
    data.is_away = True
    gates["g"].set()
    await eventually(lambda: "the state store is failing" in caplog.text)
    data.is_away = False
    await eventually(lambda: data.rows["book/1"].value)


async def test_job_whose_start_is_rejected_is_tried_at_the_pace_of_a_repair(start_host, rejected, caplog, monkeypatch):
    async def greeting(_):
        return "hello"

    monkeypatch.setattr(scheduler, "FIRST_PAUSE_S", 3_600)
    host = await start_host(Actor)
    job = await host.submit(script(greeting), ACTOR, job_id="poison", in_s=0.1)
    rejected.add("poison")
    await eventually(lambda: "jobs and reminders are delayed" in caplog.text)
    rejected.clear()
    assert await within(job.result()) == "'hello'"


@pytest.mark.parametrize("method", ["result", "status", "cancel", "steps", "signal"])
async def test_damaged_job_is_not_reported_as_missing(start_host, data, method):
    host = await start_host(Actor)
    job = await host.submit("never", ACTOR, job_id="j", in_s=3_600)
    key = key_of(str(ACTOR), Kind.JOB, "j")
    data.records[key] = data.records[key]._replace(header=b"\xc1")
    with pytest.raises(JobNotFoundError, match="exists, but can't be read"):
        await within(job.signal("go", 1) if method == "signal" else getattr(job, method)())


async def until_it_waits_for_a_repair(caplog):
    await eventually(lambda: caplog.text.count("waits for a repair of the store: ") >= 3)


async def test_job_whose_dead_letter_is_rejected_too_does_not_run_again(start_host, rejected, caplog):
    async def paying(_):
        await step("pay", paid, "pay", "poison")

    host = await start_host(Actor)
    rejected.update(["poison", "queue='dead'"])
    job = await host.submit(script(paying), ACTOR)
    await until_it_waits_for_a_repair(caplog)
    rejected.clear()
    with pytest.raises(JobFailedError, match="the row is damaged"):
        await within(job.result())
    assert calls["pay"] == 1


async def test_job_whose_journal_is_rejected_in_a_replay_is_a_dead_letter(start_host, rejected):
    async def waiting(_):
        await step("pay", paid, "pay")
        return await wait_for_signal("go")

    host = await start_host(Actor)
    job = await host.submit(script(waiting), ACTOR)
    await reach(job, "waiting")
    rejected.add("/mailbox', 'journal/")
    await job.signal("go", "now")
    with pytest.raises(JobFailedError, match="rejects a request of its attempt"):
        await within(job.result())


async def test_schedule_outlasts_the_rejection_of_its_next_period(start_host, rejected, caplog):
    async def tick(_):
        if calls["tick"] == 2:
            rejected.add("queue='pending/actor'")

    host = await start_host(Actor)
    await host.remind(ACTOR, script(tick), in_s=0, every_s=0.1, name="tick")
    await until_it_waits_for_a_repair(caplog)
    assert calls["tick"] == 2
    rejected.clear()
    await eventually(lambda: calls["tick"] > 3)


async def test_durable_event_outlasts_the_rejection_of_its_retry(start_host, rejected, caplog):
    host = await start_host(Book)
    rejected.add("negative")  # the error of its first attempt
    await host.publish_message(Note(-1), NOTES, durable=True)
    await until_it_waits_for_a_repair(caplog)
    rejected.clear()
    await eventually(lambda: started == [-1, -1])


async def test_cleanup_waits_for_a_repair(start_host, rejected, caplog):
    async def booking(_):
        try:
            await wait_for_signal("never")
        finally:
            await step("release", paid, "release")

    job = await (await start_host(Actor)).submit(script(booking), ACTOR)
    await reach(job, "waiting")
    rejected.add("kind\\xa6cancel")
    await job.cancel()
    await eventually(lambda: "the clean-up of job" in caplog.text)
    rejected.clear()
    await eventually(lambda: calls["release"] == 1)


async def test_job_whose_consumed_signal_is_lost_is_a_dead_letter(start_host, data):
    async def order(_):
        await wait_for_signal("go")
        await wait_for_signal("ship")

    job = await (await start_host(Actor)).submit(script(order), ACTOR)
    await job.signal("other")
    await job.signal("go")
    key = journal_of(key_of(str(ACTOR), Kind.JOB, job.id))
    await eventually(lambda: key + "1" in data.table(key))
    await reach(job, "waiting")
    data.table(key)[key + "mailbox"] = data.table(key)[key + "mailbox"]._replace(body=b"")
    await job.signal("ship")
    with pytest.raises(JobFailedError, match="a signal that it has received is missing"):
        await job.result()


@pytest.mark.parametrize(
    ("part", "old", "new"),
    [
        ("header", b"kind", b"\xc1"),
        ("header", b"pay", b"p\xe8y"),
        ("header", b"pay", b"pby"),
        ("header", b"outcome", b"outcomf"),
        ("body", b"result", b"\xc1"),
        ("body", b"builtins", b"b\xe8iltins"),
    ],
)
async def test_job_with_a_damaged_journal_is_a_dead_letter(start_host, data, part, old, new):
    async def order(_):
        try:
            await step("pay", paid, "pay")
        except ValueError:  # as msgspec's errors are
            await step("refund", paid, "refund")
        await wait_for_signal("go")

    job = await (await start_host(Actor)).submit(script(order), ACTOR)
    await reach(job, "waiting")
    key = journal_of(key_of(str(ACTOR), Kind.JOB, job.id)) + "0"
    entry = data.records[key]
    data.records[key] = entry._replace(**{part: getattr(entry, part).replace(old, new)})
    await job.signal("go")
    with pytest.raises(JobFailedError, match="its journal is damaged"):
        await job.result()
    assert (calls["pay"], calls["refund"]) == (1, 0)
