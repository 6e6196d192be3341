"""Stores signals in a job's mailbox, and reads it (SPEC.md section 8.4.7). Store failures raise StoreError.

Sending a signal normally leaves a running job's record unchanged, because a change would make the attempt's commit
fail. A signal may arrive just as its job suspends. So the sender and the job both write the mailbox by compare-and-set.
The loser of that race rereads the mailbox, and no wake-up is lost.

Senders in one process don't race each other: N of them would need N * N tries. They share a write instead.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import TypeAlias, cast

from msgspec import Struct, field
from msgspec.structs import replace

from zmqagents.errors import AlreadyDecidedError, JobError, JobFinishedError, JobNotFoundError, StoreError
from zmqagents.runtime.durable.core.life_cycle import apply
from zmqagents.runtime.durable.core.message import DurableMessage, JobPhase
from zmqagents.runtime.durable.core.transitions import Woken
from zmqagents.runtime.durable.store.journal_records import GO_AHEAD, job_in, owned_write
from zmqagents.runtime.durable.store.mailboxes import Mailbox, Signal, as_stored, mailbox_in
from zmqagents.runtime.durable.store.storage import MessageStore, read_without_body, replacement
from zmqagents.runtime.schema import MAILBOX, journal_of
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.records import StoredRecord, Transaction, Write

CLOSING_POLL_S = 0.005
MAX_CLOSING_S = 2.0  # for a job to commit after its last look at the mailbox; then a signal makes that commit fail
MAX_SIGNALS = 1_000  # of one job
MAX_SIGNAL_BYTES = 16 << 20  # of all of them together: each write has the whole mailbox

_Outcome: TypeAlias = DurableMessage | Exception
"""The job that has a signal, or the error for the signal's sender."""


async def read_mailbox(records: MessageStore, key: str) -> Mailbox:
    """Read the mailbox with this key, whichever job or run its signals are for. Raises DamagedRecordError."""
    mailbox = await _read_if_cached(records, key)
    if mailbox is None:
        [record] = await records.store.get_records([key])
        mailbox = _decode(records, record)
    return mailbox


async def _read_if_cached(records: MessageStore, key: str) -> Mailbox | None:
    """Return the cached mailbox if the store still has that version."""
    if key not in records.mailboxes:
        return None
    record = await read_without_body(records.store, key)
    return None if record is None else records.mailboxes.get(key, record.version)


def _decode(records: MessageStore, record: StoredRecord | None) -> Mailbox:
    mailbox = mailbox_in(record)
    if record is not None:
        records.mailboxes.put(record, mailbox)
    return mailbox


async def _read_with_job(records: MessageStore, mailbox_key: str, key: str) -> tuple[Mailbox, DurableMessage]:
    # In this order, a suspension that the job's record doesn't show yet fails the condition on the mailbox.
    mailbox = await _read_if_cached(records, mailbox_key)
    found = await records.store.get_records([mailbox_key, key] if mailbox is None else [key])
    job = job_in(found[-1], key)
    if mailbox is None:
        mailbox = _decode(records, found[0])
    return mailbox.of(job), job


async def store_signal(
    records: MessageStore,
    key: str,
    signal: Signal,
    decision: Write | None = None,
    *,
    check: Callable[[DurableMessage], None] | None = None,
) -> DurableMessage:
    """Add a signal to the mailbox of the job with this key, and return the job.

    If the job is waiting for the signal, the same transaction wakes the job. ``decision`` is an optional write that
    closes an approval request in that transaction. ``check`` gets the job whose run would receive the signal, and
    raises to refuse it.

    Raises:
        AlreadyDecidedError: Another writer changed the approval request first.
        JobNotFoundError: The job is missing or unreadable.
        JobFinishedError: The job has already finished.
        JobError: The mailbox is full.
    """
    [outcome] = await _store_signals(records, key, [as_stored(signal)], decision, check)
    return _unwrap(outcome)


async def _store_signals(
    records: MessageStore,
    key: str,
    signals: Sequence[Signal],
    decision: Write | None = None,
    check: Callable[[DurableMessage], None] | None = None,
) -> list[_Outcome]:
    """Add the signals that the job accepts in one transaction, and return the outcome of each.

    They must be results of ``as_stored``.
    """
    mailbox_key = journal_of(key) + MAILBOX
    may_pad = isinstance(records.store, GroupCommit) and records.store.is_file
    loop = asyncio.get_running_loop()
    patient_until_s = loop.time() + MAX_CLOSING_S
    while True:
        before, job = await _read_with_job(records, mailbox_key, key)
        if check is not None:  # the mailbox names this run, so a retry after the check voids the signal
            check(job)
        now_ms = records.clock.now_ms()
        mailbox, refusals = _accept(job, before, signals, now_ms)
        added = mailbox.signals[len(before.signals) :]
        if not added:
            return [refusal or job for refusal in refusals]
        # The job has looked at its mailbox for the last time. Its commit decides whether the signal is too late.
        if job.is_closing and loop.time() < patient_until_s:
            await asyncio.sleep(CLOSING_POLL_S)
            continue
        writes, after = [owned_write(mailbox_key, job, now_ms, before.version, mailbox.encode(may_pad=may_pad))], None
        if any(_is_woken_by(job, signal) for signal in added):
            write, after = replacement(job, apply(job, Woken(), now_ms=now_ms).message)
            writes.append(write)
        if decision is not None:
            writes.append(decision)
        if all(await records.store.transact([Transaction(writes)])):
            records.mailboxes.put(cast("StoredRecord", writes[0].record), mailbox)
            return [refusal or after or job for refusal in refusals]
        if decision is not None:
            # A conflict on the mailbox or the job is retried, but losing the race for the request is final.
            [latest] = await records.store.get_records([decision.key])
            if latest is None or latest.version != decision.expected:
                raise AlreadyDecidedError("the request is no longer open")


def _accept(
    job: DurableMessage, mailbox: Mailbox, signals: Sequence[Signal], now_ms: int
) -> tuple[Mailbox, list[JobError | None]]:
    """Return the mailbox with the signals that are new and fit, and for each signal any reason to refuse it."""
    refusals: list[JobError | None] = []
    for signal in signals:
        refusal = None
        # A sender whose response was lost repeats the signal, possibly after the job has finished.
        if signal.id not in mailbox.ids:
            refusal = _refusal_of(job, mailbox, signal)
            if refusal is None:
                mailbox = mailbox.extended([replace(signal, sent_ms=now_ms)])
        refusals.append(refusal)
    return mailbox, refusals


def _refusal_of(job: DurableMessage, mailbox: Mailbox, signal: Signal) -> JobError | None:
    """Return JobFinishedError if the job has finished, or JobError if the signal would overfill the mailbox."""
    refusal = f"the signal {signal.name!r} was not stored"
    if job.has_outcome:
        return JobFinishedError(f"{refusal}: {job.label} has finished ({job.status})")
    if len(mailbox.signals) >= MAX_SIGNALS or mailbox.size_bytes + len(signal.value[2]) > MAX_SIGNAL_BYTES:
        return JobError(
            f"{refusal}: a job can receive {MAX_SIGNALS:,} signals with {MAX_SIGNAL_BYTES >> 20} MiB in all, and"
            f" {job.label} would exceed that"
        )
    return None


def _is_woken_by(job: DurableMessage, signal: Signal) -> bool:
    lets_others_go = job.was_suspended and job.phase in (JobPhase.POSTPONED, JobPhase.QUEUED)
    return job.is_closing or job.is_waiting_for("signal", signal.name) or (lets_others_go and signal.name == GO_AHEAD)


def _unwrap(outcome: _Outcome) -> DurableMessage:
    if isinstance(outcome, Exception):
        raise outcome
    return outcome


class _Sender(Struct, eq=False):
    signal: Signal
    outcome: _Outcome | None = None


class _Senders(Struct):
    """The senders of signals to one job, in the order of their arrival."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    waiting: dict[_Sender, None] = {}


class SignalBatcher:
    """Lets one sender at a time write a job's mailbox, with the signals of all who wait behind it."""

    def __init__(self, records: MessageStore) -> None:
        self._records = records
        self._senders: dict[str, _Senders] = {}

    async def store(self, key: str, signal: Signal) -> DurableMessage:
        """Add a signal to the mailbox of the job with this key, and return the job. Raises as ``store_signal`` does."""
        sender = _Sender(as_stored(signal))  # a signal that can't be encoded fails here, and not in a shared write
        senders = self._senders.setdefault(key, _Senders())
        senders.waiting[sender] = None
        try:
            async with senders.lock:
                # If a sender is cancelled during its write, the next one repeats it. The ids make that harmless.
                while sender.outcome is None:
                    await self._store_batch(key, list(senders.waiting))
            return _unwrap(sender.outcome)
        finally:
            del senders.waiting[sender]
            if not senders.waiting:
                del self._senders[key]

    async def _store_batch(self, key: str, batch: list[_Sender]) -> None:
        try:
            outcomes = await _store_signals(self._records, key, [sender.signal for sender in batch])
        except (JobNotFoundError, StoreError) as error:  # in an outage, they must not time out one after another
            outcomes = [error] * len(batch)
        for sender, outcome in zip(batch, outcomes, strict=True):
            sender.outcome = outcome
