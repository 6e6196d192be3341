"""Exports the records of a store, and imports records and states together with their indexes."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from functools import partial
from itertools import compress
from typing import Any

import msgspec

from zmqagents.protocol.wire.ids import agent_type_of
from zmqagents.runtime.activations.summaries import summary_writes
from zmqagents.runtime.administration.messages import PAGE, candidates_of, of_user
from zmqagents.runtime.context import user_in
from zmqagents.runtime.durable.core.message import Kind, decode_body
from zmqagents.runtime.durable.retention import links_to
from zmqagents.runtime.durable.store.storage import (
    MessageStore,
    by_prefix,
    message_of,
    new_version,
    position_write,
    tally_writes,
)
from zmqagents.runtime.durable.user_data import rows_of_user
from zmqagents.runtime.inspection.readers import turns
from zmqagents.runtime.inspection.runs import is_owner
from zmqagents.runtime.inspection.stored import details_of, expanded
from zmqagents.runtime.legacy.reminders import ReminderRow
from zmqagents.runtime.schema import (
    BACKFILL,
    BACKLOG,
    BLOCKED,
    MESSAGE,
    PENDING,
    POSITION,
    SUMMARY_INDEX,
    TALLY,
    kind_of,
    labels_of,
    owned_by_agents,
    queue_of,
    split_key,
)
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.records import MAX_NUMBER, RecordStore, StoredRecord, Transaction, Write
from zmqagents.state.store import Change, read_value

# What a user's copy has of a message. Hosts, tracebacks and the like are about the application.
_COPIED = ("agent", "id", "message_type", "submitted", "state", "message", "result", "timeline")


class _Exported(msgspec.Struct):
    key: str
    queue: str
    due_ms: int
    header: bytes
    body: bytes


async def reminders_of(store: RecordStore, prefix: str) -> AsyncIterator[ReminderRow]:
    """Yield the pending reminders that a row can hold, of the agents whose ids have this prefix."""
    async for record in _records(store, MESSAGE.of_agents(prefix), _is_reminder):
        if (row := _as_row(record)) is not None:
            yield row


async def export_records(store: RecordStore, prefix: str) -> AsyncIterator[Any]:
    """Yield records as JSON values, byte for byte: all of them, or those of the agents whose ids have this prefix."""
    for start in [kind.of_agents(prefix) for kind in owned_by_agents()] if prefix else [""]:
        async for record in _records(store, start, partial(_is_exported, prefix)):
            if _as_row(record) is not None:  # such reminders have an export format of their own
                continue
            queue = record.queue
            if BACKLOG.matches(queue):  # hosts rebuild backlogs, and 0.2.0 reads none
                queue = queue_of(agent_type_of(queue.removeprefix(BACKLOG.name)))
            yield msgspec.to_builtins(_Exported(record.key, queue, record.due_ms, record.header, record.body or b""))


async def export_user(store: GroupCommit, user_id: str) -> AsyncIterator[dict[str, Any]]:
    """Yield a readable copy of a user's agents, jobs and reminders. Raises ValueError if a state is damaged."""
    for agent in await rows_of_user(store, user_id):
        if state := await read_value(store, agent):
            [labels] = await store.get_records([labels_of(agent)])
            yield {"agent": agent, **json.loads((labels and labels.body) or b"{}"), "state": json.loads(state)}
    async for listed in of_user(store, user_id, candidates_of(store, user_id, "")):
        if listed.kind is not Kind.EVENT and (message := await MessageStore(store).get(listed.key)) is not None:
            # The steps of a shared agent may have read other users' data.
            max_entries = None if is_owner(user_id, message.agent) else 0
            details = await details_of(store, message, expanded, brief=expanded, max_entries=max_entries)
            shown = msgspec.to_builtins(details)
            yield {message.kind.value: {name: shown[name] for name in _COPIED if shown.get(name) not in (None, [])}}


def _is_exported(prefix: str, record: StoredRecord) -> bool:
    kind = kind_of(record.key)
    if kind is None:  # a backup must not lose what a later release has written
        return True
    if prefix and not kind.agent_in(record.key).startswith(prefix):
        return False
    return kind.is_exported


def parse_record(exported: Any) -> StoredRecord:
    """Return the record for a value of ``export_records``. Raises ValueError."""
    try:
        record = msgspec.convert(exported, _Exported)
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from None
    if not record.key or not record.queue.isprintable() or not 0 <= record.due_ms <= MAX_NUMBER:
        raise ValueError("its key, queue or due time is invalid")
    return StoredRecord(record.key, new_version(), record.queue, record.due_ms, record.header, record.body)


async def import_records(store: RecordStore, records: Iterable[StoredRecord]) -> None:
    """Write records in place of any others with their keys, and index the jobs among them."""
    # An export by an earlier release has the positions or the tallies too, since it doesn't know them.
    wanted = [record for record in records if not record.key.startswith((POSITION.prefix, TALLY.prefix))]
    await store.transact(
        [Transaction([Write(record.key, None, record), *_index(record), *links_to(record)]) for record in wanted]
    )


def _index(record: StoredRecord) -> list[Write]:
    message = message_of(record) if record.key.startswith(MESSAGE.prefix) else None
    is_job = message is not None and message.kind is Kind.JOB and message.key == record.key
    return [position_write(message, None), *tally_writes(message)] if message is not None and is_job else []


async def import_states(store: GroupCommit, changes: Sequence[Change]) -> list[bool]:
    """Commit states together with their conversations' summaries, and return which commits succeeded."""
    if store.engine is None:
        return await store.commit(changes)
    agent_types = list({agent_type_of(change.key) for change in changes})
    backfills = await store.get_records([BACKFILL.prefix + SUMMARY_INDEX + name for name in agent_types])
    indexed = set(compress(agent_types, backfills))

    def summary(change: Change) -> list[Write]:
        state = change.value or b""
        # The first backfill of a type may start during the import, and pass this row before it is written.
        is_conversation = agent_type_of(change.key) in indexed or turns.summary_of(state)[0]
        return summary_writes(change.key, state, turns.summary_of) if is_conversation else []

    return await store.transact([Transaction(summary(change), [change]) for change in changes])


async def _records(
    store: RecordStore, prefix: str, is_wanted: Callable[[StoredRecord], bool]
) -> AsyncIterator[StoredRecord]:
    """Yield the wanted records whose keys have this prefix, with their bodies."""
    async for page in by_prefix(store.list_records, prefix, PAGE):
        for record in filter(None, await store.get_records([listed.key for listed in page if is_wanted(listed)])):
            yield record


def _is_reminder(record: StoredRecord) -> bool:
    is_pending = PENDING.matches(record.queue) or BLOCKED.matches(record.queue)
    return record.key.startswith(MESSAGE.prefix) and is_pending and split_key(record.key)[1] == Kind.REMINDER.value


def _as_row(record: StoredRecord) -> ReminderRow | None:
    """Return a pending reminder's row, or None for another record or if a row would lose the schedule or the user."""
    reminder = message_of(record) if _is_reminder(record) else None
    if reminder is None or reminder.cron is not None:
        return None
    has_user = user_in(decode_body(reminder.body or b"").trace) is not None
    return None if has_user else ReminderRow.of(reminder)
