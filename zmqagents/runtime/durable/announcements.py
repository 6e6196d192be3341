"""Which message classes the hosts of a type have announced within ``event_retention_s`` (SPEC.md section 8.5).

After a rollback no live host knows a class that the next deploy brings back, and its durable work has to wait for that.
A class that no host has announced is one that the type ignores, or a mistake. Each announcement is a record of its own,
so hosts of different releases never overwrite each other's.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Iterator

from autogen_core.exceptions import UndeliverableException

from zmqagents.errors import PeerLost, StateVersionError
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire.frames import Operation
from zmqagents.protocol.wire.ids import AgentKey, NodeId, agent_type_of
from zmqagents.protocol.wire.records import ANY_MESSAGE, STORES_EVENTS, Record
from zmqagents.runtime.durable.message import DurableMessage
from zmqagents.runtime.durable.storage import MessageStore, clock_of
from zmqagents.runtime.identities import without_uuids
from zmqagents.runtime.operations import Operations, OperationSpec
from zmqagents.state.records import StoredRecord, Transaction, Write

logger = logging.getLogger("zmqagents")

PREFIX, QUEUE = "announced/", "announced"
THE_TYPE = ""  # in place of a class: the type itself had a host
RENEWALS = 24  # of a record within the retention time
CACHE_MS = 60_000
MAX_CACHED = 10_000

_Class = tuple[str, str]
"""Agent type and type name."""

IS_ANNOUNCED = OperationSpec[_Class, bool](Operation.IS_ANNOUNCED, _Class, bool, background=True)


class Announcements:
    """Persists and looks up announcements. Without ``store``, a member that has one is asked."""

    def __init__(self, node: Node, operations: Operations, store: MessageStore | None, retention_ms: int) -> None:
        self._node = node
        self._operations = operations
        self._store = store
        self._clock = clock_of(None) if store is None else store.clock
        self.retention_ms = retention_ms
        self._unsaved: set[_Class] = set()
        """Those of members that have changed, and may be gone by now."""
        self._saved: set[_Class] = set()
        self._renewed_ms = 0
        self._cache: dict[_Class, tuple[bool, int]] = {}
        self._lookups = asyncio.Lock()  # messages pass in their order of arrival
        self._logged: set[tuple[str, _Class]] = set()
        if store is not None:
            operations.serve(IS_ANNOUNCED, self._is_announced)

    def is_unhandled(self, agent: AgentKey, type_name: str) -> bool:
        """Whether this process hosts the agent's type without a handler for the class."""
        return not self._node.directory.handles(agent_type_of(agent), type_name, self._node.node_id)

    async def is_expected(self, agent: AgentKey, type_name: str) -> bool:
        """Whether work of a class that ``is_unhandled`` here should wait for another host.

        Raises:
            StoreError: The store can't be read.
        """
        name = agent_type_of(agent), type_name
        async with self._lookups:
            is_announced = await self._is_announced(name)
        if not is_announced:
            self._warn_once("no host of %r has announced a handler for %.100r, so such messages don't wait", name)
        return is_announced

    def block(
        self, message: DurableMessage, error: StateVersionError | None, now_ms: int, until_ms: int
    ) -> DurableMessage:
        """As ``DurableMessage.blocked_by``, with a warning for each type and class."""
        obstacle = "has a handler for them" if error is None else "can load their agents' states"
        text = f"durable messages for %r of class %.100r wait in the store until a host {obstacle}"
        self._warn_once(text, (agent_type_of(message.agent), message.type_name))
        return message.blocked_by(error, now_ms, until_ms)

    def _warn_once(self, text: str, name: _Class) -> None:
        if (text, name) not in self._logged and len(self._logged) < MAX_CACHED:
            self._logged.add((text, name))
            logger.warning(text, *name)

    async def is_known_type(self, agent_type: str) -> bool:
        """Whether a process hosts the type, or has done so within the retention time. Raises StoreError."""
        return self._node.directory.process_count(agent_type) > 0 or await self._is_announced((agent_type, THE_TYPE))

    def member_changed(self, record: Record) -> None:
        """A member's record has arrived, or is gone."""
        for name in _classes_of([record]):
            self._remember(name, is_announced=True)
            if self._store is not None and name not in self._saved:
                self._unsaved.add(name)

    async def save(self, hosts: Iterable[Record]) -> None:
        """Write what is new, and renew the announcements of ``hosts`` when they are due. Raises StoreError."""
        renewal_ms, now_ms = self.retention_ms // RENEWALS, self._clock.now_ms()
        if abs(now_ms - self._renewed_ms) >= renewal_ms:
            self._saved, self._renewed_ms = set(), now_ms
        names = self._unsaved | (set(_classes_of(hosts)) - self._saved)
        if names and self._store is not None:
            until_ms = now_ms + self.retention_ms + renewal_ms
            records = [StoredRecord(_key_of(name), 1, QUEUE, until_ms, b"", b"") for name in names]
            await self._store.store.transact([Transaction([Write(one.key, None, one)]) for one in records])
            self._saved |= names
            self._unsaved -= names

    async def purge(self) -> None:
        """Delete the records that have expired. Raises StoreError."""
        if self._store is not None:
            await self._store.purge_queue(QUEUE, self._clock.now_ms())

    async def _is_announced(self, name: _Class) -> bool:
        if self._node.directory.handles(*name) or name in self._unsaved:
            return True
        is_announced, checked_ms = self._cache.get(name, (False, 0))
        if abs(self._clock.now_ms() - checked_ms) >= min(CACHE_MS, self.retention_ms // RENEWALS):
            is_announced = await self._look_up(name)
            self._remember(name, is_announced=is_announced)
        return is_announced

    def _remember(self, name: _Class, *, is_announced: bool) -> None:
        if len(self._cache) >= MAX_CACHED:
            self._cache.clear()
        self._cache[name] = is_announced, self._clock.now_ms()

    async def _look_up(self, name: _Class) -> bool:
        if self._store is not None:
            [record] = await self._store.store.get_records([_key_of(name)])
            return record is not None and record.due_ms > self._clock.now_ms()
        for member in self._members_with_store():
            try:
                return await self._operations.ask(member, IS_ANNOUNCED, name)
            except (PeerLost, UndeliverableException):  # it is stopping, or of an earlier release
                continue
        return False

    def _members_with_store(self) -> list[NodeId]:
        live = self._node.membership.live()
        return [one.node_id for one in live if any(feature.startswith(STORES_EVENTS) for feature in one.features)]


def _classes_of(hosts: Iterable[Record]) -> Iterator[_Class]:
    """A type whose name has a UUID never comes back."""
    for host in hosts:
        for agent_type, hosted in host.types.items():
            if without_uuids(agent_type) == agent_type:
                names = () if hosted.release is None else hosted.release.messages
                yield from ((agent_type, name) for name in (THE_TYPE, *names) if name != ANY_MESSAGE)


def _key_of(name: _Class) -> str:
    return f"{PREFIX}{name[0]}/{name[1]}"
