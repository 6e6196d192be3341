"""The store of a crash test, which describes its writes and contents in the application's terms."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from itertools import compress
from pathlib import Path
from typing import Any

from zmqagents.conversations.history.stored_turns import entries_of
from zmqagents.conversations.history.transcript import TRANSCRIPT_KEY, Transcript
from zmqagents.runtime.api.records import (
    ENTRIES,
    MAILBOX,
    MESSAGE,
    REMINDER_ROWS,
    DurableMessage,
    entry_in,
    label_of,
    message_of,
    messages_in,
    split_key,
)
from zmqagents.runtime.api.serialization import decode_state
from zmqagents.state import Transaction
from zmqagents.state.reads import ALL
from zmqagents.state.sqlite import SqliteStore

_NOTE = "a journal note"  # means little to the reader, so it is shown only if nothing else is written


class ObservedStore(SqliteStore):
    """Awaits ``observe("before", text)`` and ``observe("after", text)`` around each write.

    The text describes the write. It is empty for the runtime's own bookkeeping, such as a heartbeat.
    """

    def __init__(self, path: Path, observe: Callable[[str, str], Awaitable[None]]) -> None:
        super().__init__(path, durable=False)
        self._observe = observe
        self.running_writes = 0

    async def transact(self, transactions: Sequence[Transaction]) -> list[bool]:
        """Apply transactions, and call the observer before and after."""
        await self._observe("before", _describe(transactions))
        self.running_writes += 1
        try:
            applied = await super().transact(transactions)
        finally:
            self.running_writes -= 1
        await self._observe("after", _describe(compress(transactions, applied)))
        return applied


def _describe(transactions: Iterable[Transaction]) -> str:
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
            entry = entry_in(record)
            yield _NOTE if entry.kind == "note" else f"{label_of(entry)} as {entry.outcome or 'started'}"
        elif record and record.body and key.endswith(MAILBOX):
            yield "a signal"
    yield from (f"the state of {change.key}" for change in transaction.changes if change.value)


async def read_messages(store: SqliteStore) -> list[DurableMessage]:
    """Return all jobs, reminders and stored events."""
    return messages_in(await store.list_records(MESSAGE.prefix, "", ALL))


async def read_states(store: SqliteStore) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the states of all agents, and the histories of those that are conversations."""
    rows = await store.rows("", "", ALL)
    states = {key: decode_state(value) for key, _, value in rows if value and not key.startswith(REMINDER_ROWS)}
    return states, {key: _history_in(state) for key, state in states.items() if _is_conversation(state)}


def _is_conversation(state: dict[str, Any]) -> bool:
    transcript = state.get(TRANSCRIPT_KEY)
    return isinstance(transcript, dict) and transcript.keys() >= Transcript().stored().keys()


def _history_in(state: dict[str, Any]) -> list[dict[str, Any]]:
    """Return what a conversation's user sees. The framework's own state is full of random ids, or opaque."""
    turns = Transcript.of(state[TRANSCRIPT_KEY]).latest(ALL, state)
    return [
        {
            "role": entry.role,
            "text": entry.text,
            "data": entry.data,
            "requests": [request.text for request in entry.requests],
        }
        for turn in turns
        for entry in entries_of(turn)
    ]
