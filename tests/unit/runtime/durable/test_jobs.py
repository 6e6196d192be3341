"""Jobs through the public API."""

from __future__ import annotations

import asyncio
import math
from dataclasses import dataclass

import numpy as np
import pytest
from autogen_core import AgentId, DefaultInterventionHandler, DropMessage, UnknownPayload
from autogen_core.exceptions import MessageDroppedException

from tests.support.clusters import eventually
from tests.twins.records import MemoryRecordStore
from tests.twins.store import MemoryStore
from tests.unit.runtime.durable.workers import SERIAL, WORKER, Serial, Work, Worker, done_by, gates, started
from zmqagents import (
    CallTimeoutError,
    DeadlockError,
    JobCancelledError,
    JobConflictError,
    JobFailedError,
    JobNotFoundError,
    JsonSerializer,
    MessageTooLargeError,
    Retry,
    SerializationError,
    StateError,
    call_timeout,
)
from zmqagents.runtime.durable import parts

QUICKLY = Retry(attempts=3, on=OSError, backoff_s=0.001)


async def test_job_outlives_its_submitter(host, caller):
    job = await caller.submit(Work("a", gate="g"), WORKER)
    await eventually(lambda: started)
    assert (await job.status()).state == "running"
    with pytest.raises(CallTimeoutError, match="goes on"):
        await job.result(timeout_s=0.01)
    await caller.stop_when_idle()
    gates["g"].set()
    assert await host.job(WORKER, job.id).result() == "A"


async def test_same_id_names_the_same_job(host, caller):
    jobs = await asyncio.gather(*(one.submit(Work("a"), WORKER, job_id="1") for one in (host, caller, caller)))
    assert [await job.result() for job in jobs] == ["A"] * 3
    await caller.submit(UnknownPayload("Work", "application/json", b'{ "name": "a" }'), WORKER, job_id="1")
    with pytest.raises(JobConflictError):
        await caller.submit(Work("b"), WORKER, job_id="1")
    assert started == ["a"]


@dataclass
class CaptionedPixels:
    pixels: np.ndarray
    caption: str = ""


async def test_job_with_an_array_is_the_same_after_its_class_has_gained_a_field(host):
    host.add_message_serializer(serializer := JsonSerializer(CaptionedPixels))
    old = serializer.serialize(CaptionedPixels(np.arange(4))).replace(b',"caption":""', b"")
    assert b"caption" not in old
    await host.submit(UnknownPayload("CaptionedPixels", "application/json", old), WORKER, job_id="1", in_s=60)
    await host.submit(CaptionedPixels(np.arange(4)), WORKER, job_id="1")
    for other in (CaptionedPixels(np.arange(1, 5)), CaptionedPixels(np.arange(4), "A rose")):
        with pytest.raises(JobConflictError):
            await host.submit(other, WORKER, job_id="1")


async def test_submit_that_misses_its_deadline_can_be_repeated(caller, data):
    data.delay_s = 0.2
    with call_timeout(0.01), pytest.raises(CallTimeoutError, match="may have taken effect"):
        await caller.submit(Work("a"), WORKER, job_id="1")
    data.delay_s = 0
    assert await (await caller.submit(Work("a"), WORKER, job_id="1")).result() == "A"
    assert started == ["a"]


async def test_failed_attempts_are_retried_and_rolled_back(caller):
    job = await caller.submit(Work("a", failures=2), SERIAL, retry=QUICKLY)
    assert await job.result() == "A"
    status = await job.status()
    assert (status.state, status.attempts, status.last_error) == ("succeeded", 3, "ConnectionResetError: a")
    assert await done_by(caller, SERIAL) == ["a"]


async def test_registered_instance_is_rolled_back_too(host):
    pinned = await Serial().register_instance(host, AgentId("pinned", "1"))
    await (await host.submit(Work("a", failures=1), pinned, retry=QUICKLY)).result()
    assert await done_by(host, pinned) == ["a"]


@pytest.mark.parametrize(("retry", "attempts"), [(None, 1), (Retry(on=KeyError), 1), (QUICKLY, 3)])
async def test_failed_job_raises_its_exception_and_can_be_retried(caller, retry, attempts):
    job = await caller.submit(Work("a", failures=attempts), WORKER, retry=retry)
    with pytest.raises(ConnectionResetError, match="a"):
        await job.result()
    assert (await job.status()).attempts == attempts
    assert await job.retry()
    assert await job.result() == "A"
    assert (await job.retry(), await job.cancel()) == (False, False)


async def test_job_is_cancelled_while_delayed_queued_or_running(caller):
    jobs = [await caller.submit(Work(name, gate="g"), SERIAL, in_s=60 * (name == "c")) for name in "abc"]
    await eventually(lambda: started)
    assert [(await job.status()).state for job in jobs] == ["running", "queued", "queued"]
    for job in reversed(jobs):
        assert await job.cancel()
        with pytest.raises(JobCancelledError):
            await job.result()
    await (await caller.submit(Work("d"), SERIAL, in_s=0.01)).result()
    assert (started, await done_by(caller, SERIAL)) == (["a", "d"], ["d"])


async def test_retried_parent_finds_the_result_of_its_child(caller):
    job = await caller.submit(Work("a", failures=1, child="serial/2"), SERIAL, job_id="1", retry=QUICKLY)
    await job.result()
    assert started == ["a", "1/step", "a"]


async def test_parent_that_holds_the_turn_of_its_child_gets_an_error(caller):
    with pytest.raises(DeadlockError):
        await (await caller.submit(Work("a", child=str(SERIAL)), SERIAL)).result()


async def test_reader_rejoins_the_parts_and_learns_of_a_new_attempt(host, caller):
    job = await caller.submit(Work("a", parts=3, gate="g", failures=1), WORKER, retry=QUICKLY)
    for runtime, after in ((caller, 0), (host, 2)):
        reader = runtime.job(WORKER, job.id).parts(after=after)
        part = await anext(reader)
        assert (part.number, part.message, part.restarted) == (after + 1, f"part {after + 1}", False)
        await reader.aclose()
    gates["g"].set()
    rest = [(part.message, part.restarted, part.missed) async for part in job.parts(after=3)]
    assert rest == [("part 1", True, 0), ("part 2", False, 0), ("part 3", False, 0)]


async def test_late_reader_learns_what_it_missed_and_how_the_job_failed(caller, monkeypatch):
    monkeypatch.setattr(parts, "MAX_JOB_BYTES", 1)
    job = await caller.submit(Work("a", parts=5, failures=1), WORKER)
    with pytest.raises(ConnectionResetError):
        await job.result()
    reader = job.parts(after=1)
    assert (await anext(reader)).missed == 3
    with pytest.raises(ConnectionResetError):
        await anext(reader)


async def test_forget_from_a_caller_without_a_store_deletes_jobs_and_reminders(caller, data):
    job = await caller.submit(Work("a", gate="g"), WORKER)
    await caller.remind(WORKER, Work("r"), in_s=60)
    await caller.submit(Work("b"), AgentId("worker", "1\x1fjob"), in_s=60)
    await eventually(lambda: started)
    await caller.forget(WORKER)
    with pytest.raises(JobNotFoundError):
        await job.result()
    assert (len([key for key in data.records if key.startswith("message/")]), data.rows) == (1, {})


async def test_bad_input_stores_nothing(wired, host, data):
    caller = await wired.host(max_message_bytes=1 << 20)
    before = dict(data.records)
    for name in ("in_s", "retention_s"):
        for value in (math.nan, math.inf, -math.inf, 1e18, "soon"):
            with pytest.raises((ValueError, TypeError), match=name):
                await caller.submit(Work("a"), WORKER, **{name: value})
    for name, value in (("job_id", ""), ("job_id", 7), ("retry", 3), ("sender", "me")):
        with pytest.raises((ValueError, TypeError), match=name):
            await caller.submit(Work("a"), WORKER, **{name: value})
    for name, value in (("in_s", 1e18), ("every_s", -1)):
        with pytest.raises(ValueError, match=name):
            await caller.remind(WORKER, Work("a"), **{name: value})
    with pytest.raises(MessageTooLargeError):
        await caller.submit(Work("a" * 600_000), WORKER)
    with pytest.raises(SerializationError):
        await caller.submit(UnknownPayload("Work", "application/json", b"[]"), WORKER)
    with pytest.raises(JobNotFoundError, match="no job 'nope'"):
        await caller.job(WORKER, "nope").status()
    assert data.records == before


@pytest.mark.parametrize("arguments", [{"attempts": 0}, {"on": "OSError"}, {"backoff_s": -1}])
def test_invalid_retry_is_refused(arguments):
    with pytest.raises((ValueError, TypeError), match=next(iter(arguments))):
        Retry(**arguments)


@pytest.mark.parametrize("state", [None, MemoryStore])
async def test_host_without_records_says_what_to_set(wired, state):
    _, caller = await wired.pair(Worker, state=state)
    with pytest.raises(StateError, match="ZMQAGENTS_STATE"):
        await caller.submit(Work("a"), WORKER)


async def test_unreadable_payload_becomes_a_dead_letter_with_its_bytes(wired, data, start_host):
    caller, letters = await wired.host(state=MemoryRecordStore(data)), []
    job = await caller.submit(UnknownPayload("Work", "application/json", b'{"old":1}'), WORKER)
    await start_host(on_dead_letter=letters.append)
    with pytest.raises(JobFailedError, match="can't be read"):
        await job.result()
    [record] = [record for record in data.records.values() if record.queue == "dead"]
    assert b'{"old":1}' in record.body
    assert [letter.message_id for letter in letters] == [job.id]


async def test_intervention_handlers_see_jobs(wired, start_host):
    class Refuse(DefaultInterventionHandler):
        async def on_send(self, message, *, message_context, recipient):
            return DropMessage

    host = await start_host(intervention_handlers=[Refuse()], intervene_incoming=True)
    job = await (await wired.host()).submit(Work("a"), WORKER)
    for refused in (job.result(), host.submit(Work("b"), WORKER)):
        with pytest.raises(MessageDroppedException):
            await refused
    assert not started
