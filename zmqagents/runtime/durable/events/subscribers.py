"""The subscriptions of agent types that have no host at the moment.

Hosts with a store write one record for each type, and renew it while they run. The record is replaced as a whole, so a
subscription that a new version of the program has dropped is gone with its first start. It counts only while the type
has no host: otherwise the members' own subscriptions do.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple, TypeAlias

import msgspec

from zmqagents.protocol.node import Node
from zmqagents.protocol.wire.ids import agent_type_of
from zmqagents.protocol.wire.records import Record, SubscriptionEntry, SubscriptionKind
from zmqagents.runtime.durable.message import encode
from zmqagents.runtime.durable.storage import PAGE, Clock, new_version
from zmqagents.runtime.identities import without_uuids
from zmqagents.state.records import ABSENT, RecordStore, StoredRecord, Transaction, Write

logger = logging.getLogger("zmqagents")

PREFIX, QUEUE = "subscriptions/", "subscriptions"
RENEWALS = 24  # of a record within the retention time
MAX_CACHED_TOPICS = 10_000

Entries: TypeAlias = frozenset[SubscriptionEntry]
_decode = msgspec.msgpack.Decoder(Entries).decode


class _Known(NamedTuple):
    entries: Entries
    until_ms: int
    is_stored: bool


class Subscribers:
    """What this process knows of them, from the store and from the members that it has seen go."""

    def __init__(self, node: Node, clock: Clock, retention_ms: int) -> None:
        self._clock = clock
        self._node = node
        self._retention_ms = retention_ms
        self.known: dict[str, _Known] = {}
        self._saved: dict[str, Entries] = {}
        self._saved_version = self._saved_ms = -1
        self.recipients: set[str] = set()
        """The types for which events were stored. Each needs a record, or nobody would expire them."""
        self._matches: dict[str, list[str]] = {}
        self._matches_version = -1
        self._warned: set[tuple[str, str]] = set()

    def stored(self, topic_type: str) -> list[str]:
        """The types without a host whose events on this topic wait in the store."""
        return [name for name in self._absent(topic_type) if self.known[name].is_stored]

    def stored_for_peer(self, topic_type: str) -> list[str]:
        """As ``stored``, plus the types whose subscriptions linger here: a peer that joined later never saw those."""
        directory = self._node.directory
        lingering = [
            name
            for name in directory.agent_types(topic_type)
            if not directory.process_count(name) and name in self.known and self.known[name].is_stored
        ]
        return [*self.stored(topic_type), *lingering]

    def warn(self, topic_type: str) -> None:
        """Log, once for each absence, that a type misses events."""
        for name in self._absent(topic_type):
            self._warn_once(name, "misses the events that are published now, except those with durable=True")

    def warn_of_waiting(self, agent_type: str) -> None:
        """Log, once for each absence, that its events are parked."""
        self._warn_once(agent_type, "its durable events, and those of persisted agents, wait in the store")

    def _warn_once(self, agent_type: str, consequence: str) -> None:
        if (agent_type, consequence) not in self._warned:
            self._warned.add((agent_type, consequence))
            logger.warning("agent type %r has no host and %s", agent_type, consequence)

    def _absent(self, topic_type: str) -> list[str]:
        directory = self._node.directory
        if self._matches_version != directory.version or len(self._matches) >= MAX_CACHED_TOPICS:
            self._matches_version, self._matches = directory.version, {}
            self._warned = {one for one in self._warned if not directory.process_count(one[0])}
        names = self._matches.get(topic_type)
        if names is None:
            names = self._matches[topic_type] = [
                name
                for name, known in self.known.items()
                if not directory.process_count(name)
                and name not in directory.agent_types(topic_type)
                and any(_is_match(entry, topic_type) for entry in known.entries)
            ]
        return names and [name for name in names if self.known[name].until_ms > self._clock.now_ms()]

    def left(self, record: Record, *, is_stored: bool) -> None:
        """A member is leaving, or gone."""
        self.known = {name: known for name, known in self.known.items() if known.until_ms > self._clock.now_ms()}
        for name, entries in _subscriptions(record, [record]).items():
            if entries:
                self.known[name] = _Known(entries, self._clock.now_ms() + self._retention_ms, is_stored)
            else:
                self.known.pop(name, None)
        self._matches.clear()

    async def load(self, store: RecordStore) -> dict[str, StoredRecord]:
        """Read the stored subscriptions; returns their records by agent type. Raises StoreError."""
        found: dict[str, StoredRecord] = {}
        after: str | None = ""
        while after is not None:
            records = await store.list_records(PREFIX, after, PAGE)
            found.update((record.key.removeprefix(PREFIX), record) for record in records)
            after = records[-1].key if len(records) == PAGE else None
        for name, record in found.items():
            with suppress(msgspec.DecodeError):  # of a later release
                if entries := _decode(record.header):
                    self.known[name] = _Known(entries, record.due_ms, is_stored=True)
        self._matches.clear()
        return found

    async def save(self, store: RecordStore) -> None:
        """Write the subscriptions of the types hosted here, if they have changed or are due. Raises StoreError."""
        renewal_ms, version = self._retention_ms // RENEWALS, self._node.directory.version
        if abs(self._clock.now_ms() - self._saved_ms) >= renewal_ms:
            self._saved, self._saved_ms, self._saved_version = {}, self._clock.now_ms(), -1
        own = self._node.record
        current = {} if version == self._saved_version else _subscriptions(own, [own, *self._node.membership.live()])
        changed = {name: entries for name, entries in current.items() if self._saved.get(name) != entries}
        others: dict[str, Entries] = dict.fromkeys(self.recipients - self._saved.keys() - changed.keys(), frozenset())
        transactions = []
        for name, entries in (changed | others).items():
            until_ms = self._clock.now_ms() + self._retention_ms + renewal_ms
            record = StoredRecord(PREFIX + name, new_version(), QUEUE, until_ms, encode(entries), b"")
            if name in others:
                transactions.append(Transaction([Write(record.key, ABSENT, record)]))
            elif entries or name in self.known or name in self._saved:
                transactions.append(Transaction([Write(record.key, None, record)]))
            else:  # it has never subscribed to anything
                del changed[name]
        await store.transact(transactions)
        self._saved |= changed | others
        self._saved_version = version
        self.recipients -= self._saved.keys()


def hosted_types(record: Record) -> set[str]:
    """With those of its registered instances."""
    return {*record.types, *map(agent_type_of, record.pinned)}


def _subscriptions(host: Record, members: Iterable[Record]) -> dict[str, Entries]:
    """By the types of ``host``. A type whose name has a UUID, as those of AgentChat's teams do, never comes back."""
    names = () if host.guest else hosted_types(host)
    found: dict[str, set[SubscriptionEntry]] = {name: set() for name in names if without_uuids(name) == name}
    for member in members if found else ():
        for entry in member.subscriptions.values():
            if entry.agent_type in found:
                found[entry.agent_type].add(entry)
    return {name: frozenset(entries) for name, entries in found.items()}


def _is_match(entry: SubscriptionEntry, topic_type: str) -> bool:
    return topic_type.startswith(entry.match) if entry.kind is SubscriptionKind.PREFIX else topic_type == entry.match
