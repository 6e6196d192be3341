"""The purge deletes whole journals, in a number of round trips that doesn't depend on the number of jobs."""

import pytest

from zmqagents.runtime.durable import retention
from zmqagents.runtime.durable.core.entries import Entry
from zmqagents.runtime.durable.core.message import DurableMessage, Kind
from zmqagents.runtime.durable.store.journal_records import entry_write, owned_write
from zmqagents.runtime.durable.store.storage import record_of, versioned
from zmqagents.runtime.schema import FINISHED, MAILBOX, OWNED, approval_prefix_of, journal_of
from zmqagents.state import open_store
from zmqagents.state.records import StoredRecord, Transaction, Write

NOW_MS = 1_000_000


@pytest.fixture
async def store(tmp_path):
    opened = open_store(f"sqlite://{tmp_path}/state.db?synchronous=normal")
    yield opened
    await opened.close()


def finished_job(number, steps, *, due_ms=1, has_request=False):
    """The transaction that writes a job with its journal."""
    job = versioned(DurableMessage(Kind.JOB, "t/a", str(number), "", 1, 1, state="succeeded", retention_ms=1))
    prefix = journal_of(job.key)
    writes = [Write(job.key, None, record_of(job)._replace(due_ms=due_ms)), owned_write(prefix + MAILBOX, job, 0, None)]
    writes += [entry_write(prefix, Entry("step", (("s", index),), 0, index=index), b"") for index in range(steps)]
    if has_request:
        key = approval_prefix_of(job.key) + "1"
        writes.append(Write(key, None, StoredRecord(key, 1, "approvals/x", 0, b"")))
    return Transaction(writes)


async def purge_all(store):
    """Returns the number of round trips."""
    before = store.responses
    for queue in (FINISHED, OWNED):
        await retention.purge(store, queue, NOW_MS)
    return store.responses - before


@pytest.mark.slow
async def test_round_trips_are_shared_by_the_jobs_of_a_page(store):
    await store.transact([finished_job(number, 1) for number in range(2_000)])
    assert await purge_all(store) <= 16
    assert await store.list_records("", "", 10) == []


async def test_long_journals_and_requests_go_and_a_retained_job_keeps_its_own(store, monkeypatch):
    monkeypatch.setattr(retention, "MAX_DELETIONS", 100)
    retained = finished_job("retained", 3, due_ms=2 * NOW_MS, has_request=True)
    lengths = [0, 1, retention.JOURNAL_PAGE - 1, retention.JOURNAL_PAGE, 3 * retention.JOURNAL_PAGE]
    await store.transact([retained, *(finished_job(steps, steps, has_request=True) for steps in lengths)])
    await purge_all(store)
    assert {one.key for one in await store.list_records("", "", 1_000)} == {one.key for one in retained.writes}


async def test_job_that_is_submitted_again_during_the_purge_keeps_its_journal(store, monkeypatch):
    again = finished_job(0, 2, due_ms=2 * NOW_MS)
    await store.transact([finished_job(number, 2) for number in range(2)])
    transact = retention._transact_in_parts

    async def submit_first(*arguments):
        await store.transact([again])
        return await transact(*arguments)

    monkeypatch.setattr(retention, "_transact_in_parts", submit_first)
    await purge_all(store)
    assert {one.key for one in await store.list_records("", "", 1_000)} == {one.key for one in again.writes}
