"""What the store remembers of agent types while they have no host: their message classes and subscriptions."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import NamedTuple, TypeAlias

import msgspec
from autogen_core.exceptions import UndeliverableException

from zmqagents.errors import PeerLost, StateError, StateVersionError, StoreError
from zmqagents.protocol.wire.frames import Operation
from zmqagents.protocol.wire.ids import AgentKey, NodeId, agent_type_of
from zmqagents.protocol.wire.records import ANY_MESSAGE, STORES_EVENTS, Record, SubscriptionEntry, SubscriptionKind
from zmqagents.runtime.cluster.view import ClusterView
from zmqagents.runtime.dispatch.failures import Cause
from zmqagents.runtime.durable.store.message import DurableMessage, encode
from zmqagents.runtime.durable.store.schema import ANNOUNCED, ANNOUNCEMENT, SUBSCRIBED, SUBSCRIPTIONS
from zmqagents.runtime.durable.store.storage import Clock, MessageStore, by_prefix, clock_of, new_version
from zmqagents.runtime.identities import without_uuids
from zmqagents.runtime.operations.requests import Handler, Operations, OperationSpec
from zmqagents.runtime.serialization.exceptions import A_PEER, THE_STORE, UNAVAILABLE
from zmqagents.state.records import ABSENT, RecordStore, StoredRecord, Transaction, Write

logger = logging.getLogger("zmqagents")


# -- announcements -------------------------------------------------------------------------------------------------
# Which message classes the hosts of a type have announced within ``event_retention_s`` (SPEC.md section 8.5).
#
# After a rollback no live host knows a class that the next deploy brings back, and its durable work has to wait for
# that. A class that no host has announced is one that the type ignores, or a mistake. Each announcement is a record of
# its own, so hosts of different releases never overwrite each other's.

THE_TYPE = ""  # in place of a class: the type itself had a host
RENEWALS = 24  # of a record within the retention time
CACHE_MS = 60_000
MAX_CACHED = 10_000

_Class = tuple[str, str]
"""Agent type and type name."""

IS_ANNOUNCED = OperationSpec[_Class, bool](Operation.IS_ANNOUNCED, _Class, bool, background=True)


class Announcements:
    """Persists and looks up announcements. Without ``store``, a member that has one is asked."""

    def __init__(
        self, view: ClusterView, operations: Operations, store: MessageStore | None, retention_ms: int
    ) -> None:
        self._node = view.node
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

    def handlers(self) -> list[Handler]:
        """The operations that it serves."""
        return [IS_ANNOUNCED.served_by(self._is_announced)]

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

    async def save(self, store: RecordStore, hosts: Iterable[Record]) -> None:
        """Write what is new, and renew the announcements of ``hosts`` when they are due. Raises StoreError."""
        renewal_ms, now_ms = self.retention_ms // RENEWALS, self._clock.now_ms()
        if abs(now_ms - self._renewed_ms) >= renewal_ms:
            self._saved, self._renewed_ms = set(), now_ms
        names = self._unsaved | (set(_classes_of(hosts)) - self._saved)
        if names:
            until_ms = now_ms + self.retention_ms + renewal_ms
            records = [StoredRecord(_key_of(name), 1, ANNOUNCED.name, until_ms, b"", b"") for name in names]
            await store.transact([Transaction([Write(one.key, None, one)]) for one in records])
            self._saved |= names
            self._unsaved -= names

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
    return f"{ANNOUNCEMENT.prefix}{name[0]}/{name[1]}"


# -- subscribers ---------------------------------------------------------------------------------------------------
# The subscriptions of agent types that have no host at the moment.
#
# Hosts with a store write one record for each type, and renew it while they run. The record is replaced as a whole, so
# a subscription that a new version of the program has dropped is gone with its first start. It counts only while the
# type has no host: otherwise the members' own subscriptions do.

MAX_CACHED_TOPICS = 10_000

Entries: TypeAlias = frozenset[SubscriptionEntry]
_decode = msgspec.msgpack.Decoder(Entries).decode


class _Known(NamedTuple):
    entries: Entries
    until_ms: int
    is_stored: bool


class Subscribers:
    """What this process knows of them, from the store and from the members that it has seen go."""

    def __init__(self, view: ClusterView, clock: Clock, retention_ms: int) -> None:
        self._clock = clock
        self._node = view.node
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
        async for page in by_prefix(store.list_records, SUBSCRIPTIONS.prefix, ends_at_short_page=True):
            found.update((record.key.removeprefix(SUBSCRIPTIONS.prefix), record) for record in page)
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
            record = StoredRecord(
                SUBSCRIPTIONS.prefix + name, new_version(), SUBSCRIBED.name, until_ms, encode(entries), b""
            )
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


# -- outages -------------------------------------------------------------------------------------------------------
# Distinguishes a handler's own faults from outages, which use up no attempt.

LOST_PEER = "@lost"
"""A peer that was lost during a nested call, which may have been the cause."""


def unavailable_in(error: BaseException) -> str | None:
    """What the attempt could not reach: ``LOST_PEER``, or as in ``mark_unavailable``. None for any other error.

    An exception that the handler has wrapped in another one is the handler's own.
    """
    if isinstance(error, StateError) and isinstance(error.__cause__, (StoreError, PeerLost)):
        return unavailable_in(error.__cause__)
    if UNAVAILABLE in vars(error):
        dependency = vars(error)[UNAVAILABLE]
        return dependency if isinstance(dependency, str) else None
    if isinstance(error, StoreError):
        return None if error.is_permanent else THE_STORE
    if isinstance(error, PeerLost):
        return LOST_PEER
    members = getattr(error, "exceptions", None)  # of an exception group, as a TaskGroup raises
    if isinstance(members, tuple) and members and all(isinstance(member, BaseException) for member in members):
        found = [unavailable_in(member) for member in members]
        if None not in found:
            return LOST_PEER if LOST_PEER in found else found[0]
    return None


async def outage_in(error: BaseException, announcements: Announcements) -> Cause | None:
    """OUTAGE or LOST_PEER, if the error is due to one. An agent type that no process has hosted lately is a mistake."""
    dependency = unavailable_in(error)
    if dependency is None:
        return None
    if dependency == LOST_PEER:
        return Cause.LOST_PEER
    try:
        is_outage = dependency in (THE_STORE, A_PEER) or await announcements.is_known_type(dependency)
    except StoreError:
        return Cause.OUTAGE
    return Cause.OUTAGE if is_outage else None


def as_final(error: BaseException) -> BaseException:
    """Mark the stored exception of another job as no outage, since every retry of its parent would get it again."""
    if unavailable_in(error) is not None:
        vars(error)[UNAVAILABLE] = None
    return error
