"""The result of a quick job comes with the response to its submission, and no submitter suffers from that."""

from __future__ import annotations

import asyncio

import pytest

from tests.unit.runtime.durable.workers import WORKER, Work, done_by, gates, started
from zmqagents import JobNotFoundError, call_timeout
from zmqagents.runtime.durable.jobs.quick_results import HOLD_S, MAX_BODY_BYTES
from zmqagents.runtime.durable.jobs.server import JobServer

COMMIT_S = 0.02


@pytest.fixture
def status_requests(monkeypatch):
    requests, status = [], JobServer._status

    def counted(server, request, responder):
        requests.append(request.id)
        status(server, request, responder)

    monkeypatch.setattr(JobServer, "_status", counted)
    return requests


@pytest.fixture
async def eager(status_requests, caller, data):
    """A caller that has awaited the result of its latest job at once."""
    await run(caller, Work("activates"))
    status_requests.clear()
    data.delay_s = COMMIT_S
    return caller


async def run(runtime, message):
    return await (await runtime.submit(message, WORKER)).result()


def states_in_store(data):
    return ["finished" if b"succeeded" in one.header else "running" for key, one in data.records.items() if "@" in key]


async def state_after_submitting(runtime, data, message):
    await runtime.submit(message, WORKER, job_id=f"@{message.name}")
    return states_in_store(data)[-1]


async def test_quick_jobs_need_no_request_for_their_results(eager, status_requests):
    assert await asyncio.gather(*(run(eager, Work(name)) for name in "abc")) == ["A", "B", "C"]
    assert await run(eager, Work("d")) == "D"
    assert (status_requests, await done_by(eager, WORKER)) == ([], ["activates", *"abcd"])


async def test_submission_is_not_held_for_a_handler_that_waits(eager):
    loop = asyncio.get_running_loop()
    began_s = loop.time()
    job = await eager.submit(Work("a", gate="open"), WORKER)
    assert loop.time() - began_s < HOLD_S
    gates["open"].set()
    assert await job.result() == "A"


async def test_submission_is_not_held_once_its_caller_leaves_results_alone(eager, data):
    states = [await state_after_submitting(eager, data, Work(name)) for name in "abc"]
    assert states == ["finished", "running", "running"]


async def test_submission_is_not_held_near_its_deadline(eager, data):
    with call_timeout(1):
        assert await state_after_submitting(eager, data, Work("a")) == "running"


async def test_submission_returns_when_the_store_fails_after_storing_the_job(eager, data):
    submitting = asyncio.ensure_future(eager.submit(Work("a"), WORKER))
    while "a" not in started:  # noqa: ASYNC110 - in virtual time, and more often than the store commits
        await asyncio.sleep(COMMIT_S / 10)
    data.is_away = True
    job = await asyncio.wait_for(submitting, 2 * HOLD_S)
    data.is_away = False
    assert (await job.result(), await done_by(eager, WORKER)) == ("A", ["activates", "a"])


async def test_failure_and_large_result_are_asked_for(eager, status_requests):
    with pytest.raises(ConnectionResetError):
        await run(eager, Work("a", failures=1))
    assert await run(eager, Work("b" * MAX_BODY_BYTES)) == "B" * MAX_BODY_BYTES
    assert len(status_requests) == 2


async def test_result_is_not_remembered_beyond_the_deletion_of_its_job(eager):
    job = await eager.submit(Work("a"), WORKER, retention_s=0.01)
    await eager.forget(WORKER)
    with pytest.raises(JobNotFoundError):
        await job.result()
