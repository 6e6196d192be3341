"""Describes a store's writes and contents in the application's terms, for crash tests."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from zmqagents.runtime.durable.core.entries import label_of
from zmqagents.runtime.durable.store.storage import message_of, messages_in
from zmqagents.runtime.durable.store.upgrades import upgraded_entry
from zmqagents.runtime.schema import ENTRIES, MAILBOX, MESSAGE, REMINDER_ROWS, split_key
from zmqagents.runtime.serialization.state import decode_state
from zmqagents.state import Transaction
from zmqagents.state.reads import ALL
from zmqagents.state.sqlite import SqliteStore

_NOTE = "a journal note"  # means little to the reader, so it is shown only if nothing else is written


def describe_writes(transactions: Iterable[Transaction]) -> str:
    """Say what these transactions write. The text is empty for the runtime's own bookkeeping."""
    parts = dict.fromkeys(part for transaction in transactions for part in _parts_of(transaction))
    return ", ".join(part for part in parts if part != _NOTE or len(parts) == 1)


def _parts_of(transaction: Transaction) -> Iterator[str]:
    has_entries = any(record and record.queue == ENTRIES.name for _, _, record in transaction.writes)
    for key, _, record in transaction.writes:
        if key.startswith(MESSAGE.prefix):
            agent, kind, name = split_key(key)
            message = record and message_of(record)
            status = message.status if message else "done"
            # Each entry of a journal also rewrites its running job.
            if status != "running" or not has_entries:
                yield f"{kind} {name!r} of {agent} as {status}"
        elif record and record.queue == ENTRIES.name:
            entry = upgraded_entry(record)
            yield _NOTE if entry.kind == "note" else f"{label_of(entry)} as {entry.outcome or 'started'}"
        elif record and record.body and key.endswith(MAILBOX):
            yield "a signal"
    yield from (f"the state of {change.key}" for change in transaction.changes if change.value)


async def read_contents(store: SqliteStore) -> tuple[dict[str, Any], list[str]]:
    """Return the states of all agents, and a sorted description of the messages that have failed or stopped."""
    rows = await store.rows("", "", ALL)
    states = {key: decode_state(value) for key, _, value in rows if value and not key.startswith(REMINDER_ROWS)}
    messages = messages_in(await store.list_records(MESSAGE.prefix, "", ALL))
    failed = (message for message in messages if message.status == "failed" or message.is_stopped)
    return states, sorted(f"{message.kind.value} of {message.agent}: {message.error}" for message in failed)
