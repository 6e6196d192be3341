"""Receipts: a persisted agent commits the identity of each event with the state that its handler has left.

An event with a token may be published again much later, so its receipt is a record that lasts ``event_retention_s``.
Any other event comes again only from its publisher's memory, and an outcome of the agent's row is enough.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import NamedTuple

from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.runtime.agents.state_manager import Activation, StateManager
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.records import StoredRecord, Write

RECEIPT_QUEUE = "receipts"
_HANDLED = b"\x01"


class EventIdentity(NamedTuple):
    """What all copies of an event have in common."""

    name: str
    is_token: bool
    is_first: bool
    """Whether no other copy can have reached the agent yet."""
    is_unique: bool = True
    """False if the name is made of a message id, which other events may share."""


class Receipts:
    """Writes and looks up receipts."""

    def __init__(self, state_manager: StateManager, store: GroupCommit, retention_s: float) -> None:
        self._state_manager = state_manager
        self._store = store
        self._retention_s = retention_s

    async def commit(self, activation: Activation, event: EventIdentity) -> None:
        """Commit the agent's state with a receipt. Raises StateError."""
        if activation.every_s:  # a receipt would force a write for each event
            await self._state_manager.keep(activation)
        elif self._is_record(event):
            key, due_ms = receipt_prefix(activation.key) + event.name, int((time.time() + self._retention_s) * 1_000)
            write = Write(key, None, StoredRecord(key, 1, RECEIPT_QUEUE, due_ms, _HANDLED, b""))
            await self._state_manager.keep(activation, writes=[write])
        else:
            await self._state_manager.keep(activation, event.name, _HANDLED)

    async def find(self, key: AgentKey, events: Sequence[EventIdentity]) -> set[str]:
        """The names of those that the agent has handled. Raises StoreError."""
        records = [event.name for event in events if self._is_record(event)]
        outcomes = [event.name for event in events if not self._is_record(event)]
        found: list[object] = []
        if records:
            found += await self._store.get_records([receipt_prefix(key) + name for name in records])
        found += await self._store.outcomes([(key, name) for name in outcomes])
        return {name for name, receipt in zip(records + outcomes, found, strict=True) if receipt is not None}

    def _is_record(self, event: EventIdentity) -> bool:
        return event.is_token and self._store.has_records


def receipt_prefix(key: AgentKey) -> str:
    """What the keys of this agent's receipts begin with, and no others."""
    return f"receipt/{len(key)}/{key}/"
