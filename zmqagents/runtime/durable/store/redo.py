"""Prepares the transaction that redoes a job from one of its steps. ``core/redo.py`` decides what the job loses.

As after a plain retry, the job gets a new epoch (``planned_ms``), so that its calls, children and approval requests get
new ids. The discarded entries are deleted, and leave gaps in the journal, which readers skip.
"""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import replace

from zmqagents.errors import JobError
from zmqagents.runtime.durable.core.entries import FromStep, outlasts_requeueing
from zmqagents.runtime.durable.core.message import DurableMessage, encode_body
from zmqagents.runtime.durable.core.redo import Cut, RetryCut, cut_at, cut_for_retry
from zmqagents.runtime.durable.core.transitions import Redone
from zmqagents.runtime.durable.store.journal_records import (
    current_entries,
    entry_write,
    load_job,
    owned_write,
    read_all_entries,
    read_journal,
)
from zmqagents.runtime.durable.store.mailboxes import Mailbox
from zmqagents.runtime.durable.store.storage import body_of, required_body_of
from zmqagents.runtime.schema import MAILBOX, journal_of
from zmqagents.state.damage import DamagedRecordError
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.records import RecordStore, Write
from zmqagents.state.store import read_value


class Redo(NamedTuple):
    """A redo that has yet to be stored. Commit ``event`` and ``writes`` in one transaction."""

    cut: Cut
    event: Redone
    writes: list[Write]


async def read_retry_cut(store: RecordStore, job: DurableMessage) -> RetryCut:
    """Read what a retry without ``from_step`` would do to a job's finished work."""
    if not job.has_steps:
        return RetryCut([], "")
    try:
        entries, _ = await read_journal(store, job)
    except DamagedRecordError:  # a retry may be what cuts the damage off; otherwise its attempt reports it
        return RetryCut([], "")
    body = body_of(job if job.body else await load_job(store, job.key))
    is_batch = body is not None and body.exception is not None and body.exception[0].endswith("ExceptionGroup")
    return cut_for_retry(job, [entry for entry, _ in entries], is_batch=is_batch)


async def prepare_redo(store: RecordStore, job: DurableMessage, start: FromStep, now_ms: int, *, force: bool) -> Redo:
    """Prepare to redo a finished job from the step ``start``, without changing anything.

    Raises JobError as ``cut_at`` does, and if the redo has risks that ``force`` doesn't accept.
    """
    stored, mailbox = await read_all_entries(store, job)
    entries = {entry.index: entry for entry, _ in current_entries(job, stored)}
    has_state = isinstance(store, GroupCommit) and bool(await read_value(store, job.agent))
    cut = cut_at(job, list(entries.values()), start, has_state=has_state)
    if cut.risks and not force:
        raise JobError(f"{job.label} needs force=True (--force) to be redone from there: {'; '.join(cut.risks)}")

    prefix, epoch = journal_of(job.key), max(now_ms, job.planned_ms + 1)
    # An entry's earlier versions go too, or they would take its place.
    gone = {(entry.kind, entry.path) for entry in cut.discarded}
    writes = {
        entry.index: Write(f"{prefix}{entry.index}", None, None)
        for entry, _ in stored
        if (entry.kind, entry.path) in gone
    }
    consumed = sorted(entry.signal for entry in cut.remaining if entry.signal is not None)
    for entry in cut.remaining:
        # The new epoch would void a wait, and reset a failure that nothing follows any more.
        needs_epoch = entry.is_failure or not outlasts_requeueing(entry)
        if needs_epoch or entry is not entries[entry.index]:
            signal = None if entry.signal is None else consumed.index(entry.signal)
            body = b"" if (entry.kind, entry.path) in gone else None
            writes[entry.index] = entry_write(prefix, replace(entry, epoch=epoch, signal=signal), body)
    kept = [mailbox.signals[position] for position in consumed]
    signals = Mailbox(mailbox.version, (job.created_us, epoch)).extended(kept).encode()

    ended_waits = (entry.index for entry in cut.remaining if entry.is_wait and entry.outcome in ("done", "timeout"))
    earlier = required_body_of(job if job.body else await load_job(store, job.key))
    event = Redone(epoch, min(ended_waits, default=None), encode_body(replace(earlier, result=None, exception=None)))
    return Redo(cut, event, [*writes.values(), owned_write(prefix + MAILBOX, job, now_ms, None, signals)])
