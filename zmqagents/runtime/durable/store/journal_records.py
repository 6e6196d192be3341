"""The stored form of a job's journal and signals (SPEC.md section 8.4.7). Functions raise StoreError.

The *journal* is a sequence of records that only grows; the job's header has its length. A later entry replaces an
earlier one with the same kind and path. The *mailbox* is one record with all of the job's signals. It also stands for
the journal in the queue ``OWNED``, so that a waiting job has one record to check for expiry, however many steps it has.

A signal doesn't write the record of a running job, whose attempt must be able to commit. Instead, suspending rewrites
the mailbox, so of a signal and a suspension that race, one fails its condition and sees the other.
"""

from __future__ import annotations

from typing import Literal, NamedTuple, TypeAlias

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from zmqagents.errors import JobError, JobFinishedError, JobNotFoundError
from zmqagents.runtime.durable.store.message import NEVER_MS, DurableMessage, JobReference, Payload, encode
from zmqagents.runtime.durable.store.schema import ENTRIES, MAILBOX, OWNED, journal_of, split_key
from zmqagents.runtime.durable.store.storage import PAGE, MessageStore, message_of, new_version, replacement
from zmqagents.state.records import ABSENT, RecordStore, StoredRecord, Transaction, Write

MAX_SIGNALS = 1_000  # of one job
MAX_SIGNAL_BYTES = 16 << 20  # of all of them together: each signal rewrites the mailbox

EntryKind: TypeAlias = Literal["step", "signal", "sleep", "job"]
Path: TypeAlias = tuple[tuple[str, int], ...]
"""From the outermost step inwards: a name, and how often it was used before. A child job has its key as its name."""


class Entry(Struct, frozen=True, omit_defaults=True, gc=False):
    """A finished step, a wait, or a child job."""

    kind: EntryKind
    path: Path
    started_ms: int
    ended_ms: int = 0
    outcome: Literal["", "done", "timeout", "abandoned"] = ""
    """Empty while a wait or a child is unfinished. A wait is abandoned if the handler has cancelled it."""
    deadline_ms: int = NEVER_MS
    signal: int | None = None
    """The position in the mailbox of the signal that a wait has consumed."""
    epoch: int = 0
    """The job's ``planned_ms`` when a wait started."""

    @property
    def is_wait(self) -> bool:
        """Whether it is a wait for a signal, or a sleep."""
        return self.kind in ("signal", "sleep")

    @property
    def name(self) -> str:
        """The path as text, such as ``plan/model#2``."""
        return "/".join(f"{name}#{count + 1}" if count else name for name, count in self.path)


class StepOutput(Struct, omit_defaults=True, gc=False):
    """The body of a step's entry."""

    result: Payload
    module: str
    """That of the result's class."""
    parts: list[Payload] = []


class Signal(Struct, frozen=True, array_like=True, gc=False):
    """A value that was sent to a job."""

    name: str
    id: str
    value: Payload
    sent_ms: int = 0


class Mailbox(NamedTuple):
    """The signals that a job has received since it was last requeued, consumed or not."""

    version: int
    signals: list[Signal]


class Ownership(Struct):
    """What the header of every record in the queue ``OWNED`` has."""

    parent: JobReference


class JobHistory(NamedTuple):
    """What the store holds about a job besides its record, which has its attempts."""

    entries: list[tuple[Entry, Payload | None]]
    """In the order of their start, each with a step's result or the value that a wait has received."""
    signals: list[Signal]


decode_output = msgspec.msgpack.Decoder(StepOutput).decode
_decode_entry = msgspec.msgpack.Decoder(Entry).decode
_decode_mailbox = msgspec.msgpack.Decoder(tuple[int, int, list[Signal]]).decode


def entry_write(key: str, entry: Entry, body: bytes) -> Write:
    """Unconditional: it shares a transaction with the job's record."""
    return Write(key, None, StoredRecord(key, 1, ENTRIES.name, 0, encode(entry), body))


def owned_write(key: str, job: DurableMessage, now_ms: int, expected: int | None, body: bytes | None = None) -> Write:
    """A record that is first checked for expiry when the job could have expired."""
    header = encode(Ownership(job.reference))
    return Write(key, expected, StoredRecord(key, new_version(), OWNED.name, now_ms + job.retention_ms, header, body))


def mailbox_of(job: DurableMessage, record: StoredRecord | None) -> Mailbox:
    """Signals from before the job was requeued, or to an earlier job with its id, are void."""
    if record is None or not record.body:
        return Mailbox(ABSENT if record is None else record.version, [])
    created_us, epoch, signals = _decode_mailbox(record.body)
    return Mailbox(record.version, signals if (created_us, epoch) == (job.created_us, job.planned_ms) else [])


async def read_journal(store: RecordStore, job: DurableMessage) -> tuple[list[tuple[Entry, bytes]], Mailbox]:
    """The entries that are in force, with their bodies, and the mailbox."""
    prefix = journal_of(job.key)
    keys = [prefix + MAILBOX, *(f"{prefix}{index}" for index in range(job.entries))]
    records: list[StoredRecord | None] = []
    for start in range(0, len(keys), PAGE):
        records += await store.get_records(keys[start : start + PAGE])
    latest: dict[tuple[str, Path], tuple[Entry, bytes]] = {}
    for record in filter(None, records[1:]):
        entry = _decode_entry(record.header)
        if not entry.is_wait or entry.epoch == job.planned_ms:
            latest[entry.kind, entry.path] = entry, record.body or b""
    return list(latest.values()), mailbox_of(job, records[0])


async def read_history(store: RecordStore, job: DurableMessage) -> JobHistory:
    """A job's steps, waits, children and signals."""
    entries, (_, signals) = await read_journal(store, job)

    def value_of(entry: Entry, body: bytes) -> Payload | None:
        if entry.signal is not None and entry.signal < len(signals):
            return signals[entry.signal].value
        return decode_output(body).result if body else None

    entries.sort(key=lambda one: one[0].started_ms)
    return JobHistory([(entry, value_of(entry, body)) for entry, body in entries], signals)


def not_found(key: str) -> JobNotFoundError:
    """The error for the key of a job that has no record."""
    agent, _, job_id = split_key(key)
    return JobNotFoundError(f"{agent!r} has no job {job_id!r}: it was never submitted, has expired, or was deleted")


async def store_signal(records: MessageStore, key: str, signal: Signal) -> DurableMessage:
    """Store a signal for the job with this key, and make the job due if it waits for that. Returns the job.

    Raises JobNotFoundError, JobFinishedError, or JobError if the mailbox is full.
    """
    mailbox_key = journal_of(key) + MAILBOX
    while True:
        # In this order, a suspension that the job's record doesn't show yet fails the condition on the mailbox.
        mailbox, record = await records.store.get_records([mailbox_key, key])
        if record is None or (job := message_of(record)) is None:
            raise not_found(key)
        version, signals = mailbox_of(job, mailbox)
        if any(earlier.id == signal.id for earlier in signals):
            return job
        _check_accepted(job, [*signals, signal])
        now_ms = records.clock.now_ms()
        body = encode((job.created_us, job.planned_ms, [*signals, replace(signal, sent_ms=now_ms)]))
        writes, after = [owned_write(mailbox_key, job, now_ms, version, body)], None
        if job.waits_for_signal(signal.name):
            write, after = replacement(job, job.woken(now_ms))
            writes.append(write)
        if all(await records.store.transact([Transaction(writes)])):
            return after or job


def _check_accepted(job: DurableMessage, signals: list[Signal]) -> None:
    refusal = f"the signal {signals[-1].name!r} was not stored"
    if not job.is_pending:
        raise JobFinishedError(f"{refusal}: {job.label} has finished ({job.state})")
    if len(signals) > MAX_SIGNALS or sum(len(signal.value[2]) for signal in signals) > MAX_SIGNAL_BYTES:
        raise JobError(
            f"{refusal}: a job can receive {MAX_SIGNALS:,} signals with {MAX_SIGNAL_BYTES >> 20} MiB in all, and"
            f" {job.label} would exceed that"
        )
