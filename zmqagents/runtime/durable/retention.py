"""Expires the records that a job owns: its journal, its finished children, and the pins of its events' receipts.

Nothing is written when a job ends, which may happen in any process or release. Instead each such record is checked when
its owner could have expired at the earliest, and is then deleted or postponed.
"""

from __future__ import annotations

from collections.abc import AsyncIterator

import msgspec

from zmqagents.runtime.durable.store.journal_records import Ownership
from zmqagents.runtime.durable.store.message import DurableMessage, JobReference
from zmqagents.runtime.durable.store.schema import JOURNAL, MAILBOX, OWNED, PIN, RECEIPTS
from zmqagents.runtime.durable.store.storage import PAGE, START, MessageStore, message_of
from zmqagents.runtime.events.storage import DURABLE
from zmqagents.state.records import ABSENT, StoredRecord, Transaction, Write

MAX_PAUSE_MS = 3_600_000  # that the age of a job with a short retention adds between two checks

_decode_ownership = msgspec.msgpack.Decoder(Ownership).decode


async def purge_owned(records: MessageStore, now_ms: int) -> None:
    """Delete or postpone the owned records that are due. Raises StoreError."""
    store = records.store
    async for due in _due_pages(records, OWNED.name, now_ms):
        owned = [(record, owner) for record in due if (owner := _owner_of(record)) is not None]
        jobs = await store.get_records([owner.key for _, owner in owned])
        writes = []
        for (record, owner), stored in zip(owned, jobs, strict=True):
            job = None if stored is None else message_of(stored)
            is_journal = record.key.startswith(JOURNAL.prefix)
            if job is not None and (is_journal or (job.is_pending and owner.matches(job))):
                writes.append(Write(record.key, record.version, record._replace(due_ms=_next_check_ms(job, now_ms))))
            elif not is_journal:
                writes.append(Write(record.key, record.version, None))
            elif stored is None:
                await _delete_journal(records, record.key.removesuffix(MAILBOX), owner.key)
        await store.transact([Transaction([write]) for write in writes])


async def purge_receipts(records: MessageStore, now_ms: int) -> None:
    """Delete the receipts that have expired, unless a job may publish their events again. Raises StoreError."""
    async for due in _due_pages(records, RECEIPTS.name, now_ms):
        tokens = [receipt.key.rpartition("/")[2].removesuffix(DURABLE) for receipt in due]
        pins = await records.store.get_records([PIN.prefix + token for token in tokens])
        writes = [
            Write(receipt.key, receipt.version, pin and receipt._replace(due_ms=max(pin.due_ms, now_ms + 1)))
            for receipt, pin in zip(due, pins, strict=True)
        ]
        await records.store.transact([Transaction([write]) for write in writes])


async def _due_pages(records: MessageStore, queue: str, now_ms: int) -> AsyncIterator[list[StoredRecord]]:
    after = START
    while due := [one for one in await records.store.queued_records(queue, after, PAGE) if one.due_ms <= now_ms]:
        after = due[-1].due_ms, due[-1].key
        yield due


def _owner_of(record: StoredRecord) -> JobReference | None:
    try:
        return _decode_ownership(record.header).parent
    except msgspec.DecodeError:
        return None


def _next_check_ms(job: DurableMessage, now_ms: int) -> int:
    if not job.is_pending:
        return max(job.due_ms, now_ms + 1)
    return now_ms + max(job.retention_ms, min(now_ms - job.created_us // 1_000, MAX_PAUSE_MS))


async def _delete_journal(records: MessageStore, prefix: str, job_key: str) -> None:
    """Stops if the id is submitted again. The mailbox sorts last, so an interrupted deletion is resumed."""
    while page := await records.store.list_records(prefix, "", PAGE):
        writes = [Write(job_key, ABSENT, None), *(Write(record.key, None, None) for record in page)]
        if not all(await records.store.transact([Transaction(writes)])) or len(page) < PAGE:
            return
