"""The store of a crash test, which describes its writes and contents in the application's terms."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from itertools import compress
from pathlib import Path
from typing import Any

from zmqagents.conversations.history.stored_turns import entries_of
from zmqagents.conversations.history.transcript import TRANSCRIPT_KEY, Transcript
from zmqagents.runtime.api.testing import describe_writes
from zmqagents.state import Transaction
from zmqagents.state.reads import ALL
from zmqagents.state.sqlite import SqliteStore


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
        await self._observe("before", describe_writes(transactions))
        self.running_writes += 1
        try:
            applied = await super().transact(transactions)
        finally:
            self.running_writes -= 1
        await self._observe("after", describe_writes(compress(transactions, applied)))
        return applied


def histories_in(states: dict[str, Any]) -> dict[str, Any]:
    """Return the histories of those agents that are conversations."""
    return {key: _history_in(state) for key, state in states.items() if _is_conversation(state)}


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
