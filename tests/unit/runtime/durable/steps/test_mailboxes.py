"""What a job's signals cost in bytes, and the cache and the batches that keep that low."""

from __future__ import annotations

import asyncio
import sqlite3
from collections import Counter
from contextlib import closing

import pytest
from msgspec.structs import replace

from tests.support.clusters import eventually
from tests.twins.records import MemoryRecordStore
from tests.unit.runtime.durable.steps.scripts import ACTOR, Actor, reach, script
from zmqagents import JobError, StoreError, User, wait_for_signal
from zmqagents.runtime.durable.core.message import Kind
from zmqagents.runtime.durable.store import mailboxes, signals
from zmqagents.runtime.durable.store.mailboxes import Mailbox, MailboxCache, Signal, mailbox_in
from zmqagents.runtime.durable.store.signals import SignalBatcher, store_signal
from zmqagents.runtime.durable.store.storage import MessageStore
from zmqagents.runtime.schema import MAILBOX, journal_of, key_of
from zmqagents.state.records import StoredRecord

SIZE = 10_000
KEY = key_of(str(ACTOR), Kind.JOB, "1")
MAILBOX_KEY = journal_of(KEY) + MAILBOX


def value_of(number):
    return f"{number:04}" * (SIZE // 4)


def signal_of(number):
    return Signal("next", str(number), ("str", "application/json", value_of(number).encode()))


def record_with(body, key=MAILBOX_KEY):
    return StoredRecord(key, 1, "", 0, b"", body)


def stored_ids(data):
    return [signal.id for signal in mailbox_in(data.records[MAILBOX_KEY]).signals]


async def taking(_):
    numbers = []
    while value := await wait_for_signal("next"):
        numbers.append(int(value[:4]))
    return numbers


async def piling(agent):
    await wait_for_signal("go")
    return await taking(agent)


async def send_and_finish(host, function, count):
    """Send each signal once the job waits, and check that the job gets them all in order."""
    job = await host.submit(script(function), ACTOR)
    for number in range(count):
        await reach(job, "waiting")
        await job.signal("next", value_of(number))
    await job.signal("go")
    await job.signal("next", "")
    assert await job.result() == repr(list(range(count)))


@pytest.fixture
def traffic(monkeypatch):
    """The bytes of mailboxes that are read from the store, and those that are passed to it."""
    counts, transact, get_records = Counter(), MemoryRecordStore.transact, MemoryRecordStore.get_records

    def size_of(records):
        return sum(len(record.body or b"") for record in records if record and record.key.endswith(MAILBOX))

    def counted_transact(self, transactions):
        counts["written"] += size_of(write.record for one in transactions for write in one.writes)
        return transact(self, transactions)

    async def counted_get_records(self, keys):
        records = await get_records(self, keys)
        counts["read"] += size_of(records)
        return records

    monkeypatch.setattr(MemoryRecordStore, "transact", counted_transact)
    monkeypatch.setattr(MemoryRecordStore, "get_records", counted_get_records)
    return counts


@pytest.fixture
async def job(start_host):
    job = await (await start_host(Actor)).submit(script(piling), ACTOR, job_id="1")
    await reach(job, "waiting")
    return job


@pytest.fixture
def records(data):
    """The store, as another process sees it."""
    return MessageStore(MemoryRecordStore(data))


@pytest.mark.parametrize("function", [taking, piling])
async def test_signals_are_not_read_again_for_each_new_one(start_host, traffic, function):
    await send_and_finish(await start_host(Actor), function, 100)
    assert traffic["read"] < 3 * 100 * SIZE  # each replay reads them all


@pytest.mark.parametrize("function", [taking, piling])
async def test_sqlite_writes_the_same_for_each_of_more_signals(wired, tmp_path, function):
    async def logged_bytes(count):
        path = tmp_path / f"{count}.db"
        host = await wired.host(Actor, state=f"sqlite://{path}")
        with closing(sqlite3.connect(path)) as reader:
            reader.execute("BEGIN")
            reader.execute("SELECT count(*) FROM records").fetchall()  # from now on, the log only grows
            before = (tmp_path / f"{count}.db-wal").stat().st_size
            await send_and_finish(host, function, count)
            after = (tmp_path / f"{count}.db-wal").stat().st_size
        await host.stop()
        return (after - before) / count

    assert await logged_bytes(80) < 1.3 * await logged_bytes(20)


async def test_concurrent_signals_are_written_about_once(job, traffic):
    await asyncio.gather(*(job.signal("next", value_of(number)) for number in range(100)))
    assert traffic["written"] < 2 * 100 * SIZE
    await job.signal("go")
    await job.signal("next", "")
    assert await job.result() == repr(list(range(100)))


async def test_each_signal_of_a_batch_is_deduplicated_or_refused_by_itself(job, records, data, monkeypatch):
    monkeypatch.setattr(signals, "MAX_SIGNAL_BYTES", 3 * SIZE + 1)
    small = Signal("next", "small", ("int", "application/json", b"1"))
    sent = [*map(signal_of, (0, 1, 0, 1, 2, 3, 2)), small]
    batcher = SignalBatcher(records)
    outcomes = await asyncio.gather(*(batcher.store(KEY, signal) for signal in sent), return_exceptions=True)
    assert [isinstance(outcome, JobError) for outcome in outcomes] == [False] * 5 + [True, False, False]
    assert stored_ids(data) == ["0", "1", "2", "small"]


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"name": "\udc80"}, UnicodeEncodeError),
        ({"user": User("\udc80")}, UnicodeEncodeError),
        ({"id": []}, ValueError),
    ],
)
async def test_signal_that_cannot_be_stored_fails_only_its_sender(job, records, data, fields, error):
    transact = records.store.transact

    async def slow(transactions):
        await asyncio.sleep(0)  # for the others to line up
        return await transact(transactions)

    records.store.transact = slow
    sent = [*map(signal_of, range(3)), replace(signal_of(3), **fields), signal_of(4)]
    batcher = SignalBatcher(records)
    outcomes = await asyncio.gather(*(batcher.store(KEY, signal) for signal in sent), return_exceptions=True)
    assert stored_ids(data) == ["0", "1", "2", "4"]
    assert [isinstance(outcome, error) for outcome in outcomes] == [False, False, False, True, False]


@pytest.mark.parametrize("is_applied", [False, True])
async def test_batch_outlives_the_sender_that_writes_it(job, records, data, is_applied):
    transact = records.store.transact

    async def cancelling(transactions):
        if asyncio.current_task() is not senders[1]:
            await asyncio.sleep(0)  # for the others to line up
            return await transact(transactions)
        if is_applied:
            await transact(transactions)
        raise asyncio.CancelledError

    records.store.transact = cancelling
    batcher = SignalBatcher(records)
    senders = [asyncio.create_task(batcher.store(KEY, signal_of(number))) for number in range(4)]
    await asyncio.gather(senders[0], *senders[2:])
    assert stored_ids(data) == (["0", "1", "2", "3"] if is_applied else ["0", "2", "3"])


async def test_outage_fails_a_whole_batch_with_one_request(job, records):
    requests = []

    async def failing(keys):
        requests.append(keys)
        await asyncio.sleep(0)
        raise StoreError("it is down")

    records.store.get_records = failing
    batcher = SignalBatcher(records)
    errors = await asyncio.gather(*(batcher.store(KEY, signal_of(n)) for n in range(9)), return_exceptions=True)
    assert ({type(error) for error in errors}, len(requests)) == ({StoreError}, 2)


async def test_cached_mailbox_gives_way_to_another_writer_and_to_a_restore(job, records, data):
    await job.signal("next", value_of(0), signal_id="0")
    backup = data.records[MAILBOX_KEY]
    await store_signal(records, KEY, signal_of(1))
    await job.signal("next", value_of(2), signal_id="2")
    assert stored_ids(data) == ["0", "1", "2"]
    data.records[MAILBOX_KEY] = backup
    await job.signal("next", value_of(2), signal_id="2")
    assert stored_ids(data) == ["0", "2"]


async def test_retry_voids_the_signals_of_a_cached_mailbox(job):
    await job.signal("next", "no number" + value_of(0), signal_id="0")
    await job.signal("go")
    with pytest.raises(ValueError, match="no n"):
        await job.result()
    await job.retry()
    await job.signal("next", value_of(1), signal_id="0")
    await job.signal("next", "")
    await job.signal("go")
    assert await job.result() == "[1]"


async def test_cache_drops_its_oldest_mailboxes_and_then_expires(monkeypatch):
    monkeypatch.setattr(mailboxes, "MAX_CACHED_BYTES", 2 * SIZE)
    monkeypatch.setattr(mailboxes, "CACHED_S", 0.01)
    cache = MailboxCache()
    for key in "abac":
        cache.put(record_with(bytes(SIZE), key), Mailbox(1))
    assert [key for key in "abc" if key in cache] == ["a", "c"]
    await eventually(lambda: not any(key in cache for key in "abc"))


@pytest.mark.parametrize("count", [1, 15, 16, 100])
def test_padding_changes_no_signal_and_adds_at_most_a_quarter(count):
    mailbox = Mailbox(1, (7, 8)).extended([signal_of(number) for number in range(count)])
    padded = mailbox.encode(may_pad=True)
    assert mailbox_in(record_with(padded)) == mailbox
    assert len(mailbox.encode()) < len(padded) <= 1.25 * len(mailbox.encode())
