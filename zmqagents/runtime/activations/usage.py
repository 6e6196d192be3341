"""Records when agents with ``expire_s`` were last used. ``durable/expiry.py`` deletes the unused ones.

A use is recorded as a time that lies a tenth of ``expire_s`` ahead, so uses until then cost no write, and no agent
expires early. The times are those of the store's clock, because they outlive processes.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from contextlib import suppress

from zmqagents.errors import StoreError
from zmqagents.protocol.wire.ids import AgentKey, agent_type_of
from zmqagents.state.clock import host_now_us
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.records import StoredRecord, Transaction, Write

PREFIX = "@expire/"
"""Followed by an agent's key, names its record; followed by a type, names the queue of these records."""


def usage_record(key: AgentKey, used_ms: int) -> StoredRecord:
    """The record that says when an agent was last used, at the latest."""
    return StoredRecord(PREFIX + key, used_ms, PREFIX + agent_type_of(key), used_ms, b"")


class Usage:
    """The last uses of the instances in one process."""

    def __init__(self, store: GroupCommit | None) -> None:
        self.store = store if store is not None and store.has_records else None
        self._now_us = host_now_us if self.store is None else self.store.now_us
        self.expire_ms: dict[str, int] = {}
        """Of the agent types that expire."""
        self.used_ms: dict[str, OrderedDict[AgentKey, int]] = {}
        """For each of these types, the oldest first."""
        self.deleting: dict[AgentKey, asyncio.Event] = {}
        """Agents that must not be loaded until their event is set."""

    def add_type(self, agent_type: str, expire_s: float | None) -> None:
        """Track a type, unless ``expire_s`` is None."""
        if expire_s is not None and agent_type not in self.expire_ms:
            self.expire_ms[agent_type], self.used_ms[agent_type] = round(expire_s * 1_000), OrderedDict()

    def mark(self, key: AgentKey) -> None:
        """The agent is in use now."""
        agent_type, now_ms = agent_type_of(key), self._now_us() // 1_000
        used = self.used_ms.get(agent_type)
        if used is None or used.get(key, 0) >= now_ms:
            return
        used[key] = now_ms + self.expire_ms[agent_type] // 10
        used.move_to_end(key)
        self._write(key, usage_record(key, used[key]))

    def remove(self, key: AgentKey) -> None:
        """The instance has left memory."""
        self.used_ms.get(agent_type_of(key), OrderedDict()).pop(key, None)

    def erase(self, key: AgentKey) -> None:
        """The agent is being deleted."""
        if agent_type_of(key) in self.expire_ms:
            self._write(key, None)

    def _write(self, key: AgentKey, record: StoredRecord | None) -> None:
        """Nobody waits for it. If it fails, the next use writes again."""
        if self.store is not None:
            with suppress(StoreError):  # the runtime is not started
                written = self.store.submit([Transaction([Write(PREFIX + key, None, record)])])
                written.add_done_callback(lambda _: self.remove(key) if written.exception() else None)
