"""Agent types without a host: what the store remembers of them, and whether a failure is due to such an outage.

While a type has hosts, they renew records of its message classes and its subscriptions (SPEC.md section 8.5). These
outlast the last host by ``event_retention_s``.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Generic, NamedTuple, TypeAlias, TypeVar

import msgspec

from zmqagents.errors import PeerLost, StateError, StateVersionError, StoreError
from zmqagents.protocol.wire.frames import Operation
from zmqagents.protocol.wire.ids import AgentKey, agent_type_of
from zmqagents.protocol.wire.records import ANY_MESSAGE, STORES_EVENTS, Record, SubscriptionEntry, SubscriptionKind
from zmqagents.runtime.cluster.view import ClusterView
from zmqagents.runtime.dispatch.failures import Cause
from zmqagents.runtime.durable.core.message import DurableMessage, encode
from zmqagents.runtime.durable.store.schema import ANNOUNCEMENT, SUBSCRIPTIONS, RecordKind
from zmqagents.runtime.durable.store.storage import Clock, MessageStore, by_prefix, clock_of, new_version
from zmqagents.runtime.identities import without_uuids
from zmqagents.runtime.operations.requests import UNREACHABLE, Handler, Operations, OperationSpec
from zmqagents.runtime.serialization.exceptions import A_PEER, LOST_PEER, THE_STORE, UNAVAILABLE
from zmqagents.state.records import ABSENT, RecordStore, StoredRecord, Transaction, Write

logger = logging.getLogger("zmqagents")


RENEWALS = 24  # of a record within the retention time
MAX_CACHED = 10_000  # entries of each cache, and warnings that are not repeated

ValueT = TypeVar("ValueT")


class RenewedRecords(Generic[ValueT]):
    """The records of one kind that this process keeps from expiring. Each has a name, and a value as its header."""

    def __init__(self, kind: RecordKind, header_of: Callable[[ValueT], bytes], clock: Clock, retention_ms: int) -> None:
        self._kind = kind
        self._header_of = header_of
        self._clock = clock
        self._retention_ms = retention_ms
        self.period_ms = retention_ms // RENEWALS
        self._period_started_ms = 0
        self.saved: dict[str, ValueT] = {}
        """By name: what has been written in this period."""

    def begin_period_if_due(self) -> bool:
        """Whether a new period begins, in which every record has to be written again."""
        now_ms = self._clock.now_ms()
        if abs(now_ms - self._period_started_ms) < self.period_ms:  # the store's clock may also be set back
            return False
        self.saved = {}
        self._period_started_ms = now_ms
        return True

    async def write(self, store: RecordStore, values: Mapping[str, ValueT], *, only_if_absent: bool = False) -> None:
        """Write the values that this period has not written yet. Raises StoreError."""
        unsaved = {name: value for name, value in values.items() if name not in self.saved or self.saved[name] != value}
        if not unsaved:
            return
        # A host may go just before its next renewal, and the record must last for the retention time from then.
        until_ms = self._clock.now_ms() + self.period_ms + self._retention_ms
        [queue] = self._kind.queues
        records = [
            # A new version fails the deletion by a purge that has just read the record as expired.
            StoredRecord(self._kind.prefix + name, new_version(), queue.name, until_ms, self._header_of(value), b"")
            for name, value in unsaved.items()
        ]
        expected = ABSENT if only_if_absent else None
        await store.transact([Transaction([Write(record.key, expected, record)]) for record in records])
        self.saved.update(unsaved)


class _Warnings:
    """Logs each warning about an agent type once."""

    def __init__(self) -> None:
        self._logged: set[tuple[str, ...]] = set()

    def warn(self, text: str, agent_type: str, *arguments: str) -> None:
        warning = agent_type, text, *arguments
        if warning not in self._logged and len(self._logged) < MAX_CACHED:
            self._logged.add(warning)
            logger.warning(text, agent_type, *arguments)

    def reset(self, has_recovered: Callable[[str], bool]) -> None:
        """Allow the warnings about these types again."""
        self._logged = {warning for warning in self._logged if not has_recovered(warning[0])}


# -- message classes -----------------------------------------------------------------------------------------------

THE_TYPE = ""  # in place of a class: the type itself had a host
CACHE_MS = 60_000

_Class = tuple[str, str]
"""Agent type and type name."""

IS_ANNOUNCED = OperationSpec[_Class, bool](Operation.IS_ANNOUNCED, _Class, bool, background=True)


class Announcements:
    """The message classes that the hosts of each type have announced within ``event_retention_s``.

    After a rollback no live host knows a class that the next deploy brings back, and its durable work has to wait for
    that. A class that no host has announced is one that the type ignores, or a mistake. Each announcement is a record
    of its own, so hosts of different releases never overwrite each other's. Without ``store``, a member is asked.
    """

    def __init__(
        self, view: ClusterView, operations: Operations, store: MessageStore | None, retention_ms: int
    ) -> None:
        self._view = view
        self._operations = operations
        self._store = store
        self._clock = clock_of(None) if store is None else store.clock
        self.retention_ms = retention_ms
        self._unsaved: set[_Class] = set()
        """The classes of members that have changed, and may be gone by now."""
        self._records = RenewedRecords[None](ANNOUNCEMENT, lambda _: b"", self._clock, retention_ms)
        self._cache: dict[_Class, tuple[bool, int]] = {}
        """Whether each class was announced, and when that was checked."""
        self._lookups = asyncio.Lock()  # messages pass in their order of arrival
        self._warnings = _Warnings()

    def handlers(self) -> list[Handler]:
        """The operations that it serves."""
        return [IS_ANNOUNCED.served_by(self._is_announced)]

    def is_unhandled(self, agent: AgentKey, type_name: str) -> bool:
        """Whether this process hosts the agent's type without a handler for the class."""
        return not self._view.handles(agent_type_of(agent), type_name, self._view.own)

    async def is_expected(self, agent: AgentKey, type_name: str) -> bool:
        """Whether work of a class that ``is_unhandled`` here should wait for another host.

        Raises:
            StoreError: The store can't be read.
        """
        name = agent_type_of(agent), type_name
        async with self._lookups:
            is_announced = await self._is_announced(name)
        if not is_announced:
            self._warnings.warn("no host of %r has announced a handler for %.100r, so such messages don't wait", *name)
        return is_announced

    def warn_of_blocking(self, message: DurableMessage, error: StateVersionError | None) -> None:
        """Log ``NoCapableHost``, once for each type and class."""
        obstacle = "has a handler for them" if error is None else "can load their agents' states"
        text = f"durable messages for %r of class %.100r wait in the store until a host {obstacle}"
        self._warnings.warn(text, agent_type_of(message.agent), message.type_name)

    async def is_known_type(self, agent_type: str) -> bool:
        """Whether a process hosts the type, or has done so within the retention time. Raises StoreError."""
        return self._view.is_hosted(agent_type) or await self._is_announced((agent_type, THE_TYPE))

    async def absent_until_ms(self, agent_type: str) -> int:
        """When a type without a host stops being known; 0 if it has a host, or no record. Raises StoreError."""
        if self._store is None or self._view.is_hosted(agent_type):
            return 0
        if (agent_type, THE_TYPE) in self._unsaved:
            return self._clock.now_ms() + self.retention_ms
        [record] = await self._store.store.get_records([ANNOUNCEMENT.prefix + _name_of((agent_type, THE_TYPE))])
        return 0 if record is None else record.due_ms

    def member_changed(self, record: Record) -> None:
        """A member's record has arrived, or is gone."""
        for name in _classes_of([record]):
            self._remember(name, is_announced=True)
            if self._store is not None and _name_of(name) not in self._records.saved:
                self._unsaved.add(name)

    async def save(self, store: RecordStore, hosts: Iterable[Record]) -> None:
        """Write what is new, and renew the announcements of ``hosts`` when they are due. Raises StoreError."""
        self._records.begin_period_if_due()
        classes = self._unsaved | set(_classes_of(hosts))
        await self._records.write(store, dict.fromkeys(map(_name_of, classes)))
        self._unsaved -= classes

    async def _is_announced(self, name: _Class) -> bool:
        if self._view.handles(*name) or name in self._unsaved:
            return True
        is_announced, checked_ms = self._cache.get(name, (False, 0))
        if abs(self._clock.now_ms() - checked_ms) >= min(CACHE_MS, self._records.period_ms):
            is_announced = await self._look_up(name)
            self._remember(name, is_announced=is_announced)
        return is_announced

    def _remember(self, name: _Class, *, is_announced: bool) -> None:
        if len(self._cache) >= MAX_CACHED:
            self._cache.clear()
        self._cache[name] = is_announced, self._clock.now_ms()

    async def _look_up(self, name: _Class) -> bool:
        if self._store is not None:
            [record] = await self._store.store.get_records([ANNOUNCEMENT.prefix + _name_of(name)])
            return record is not None and record.due_ms > self._clock.now_ms()
        for member in filter(has_store, self._view.members()):
            try:
                return await self._operations.ask(member.node_id, IS_ANNOUNCED, name)
            except UNREACHABLE:  # it is stopping, or of an earlier release
                continue
        return False


def _classes_of(hosts: Iterable[Record]) -> Iterator[_Class]:
    """The classes that these hosts announce. A type whose name has a UUID never comes back."""
    for host in hosts:
        for agent_type, hosted in host.types.items():
            if without_uuids(agent_type) == agent_type:
                names = () if hosted.release is None else hosted.release.messages
                yield from ((agent_type, name) for name in (THE_TYPE, *names) if name != ANY_MESSAGE)


def _name_of(name: _Class) -> str:
    return f"{name[0]}/{name[1]}"


# -- subscriptions -------------------------------------------------------------------------------------------------

Entries: TypeAlias = frozenset[SubscriptionEntry]
_decode = msgspec.msgpack.Decoder(Entries).decode


def _encode(entries: Entries) -> bytes:
    """Equal sets get equal bytes."""
    return encode(sorted(entries, key=encode))


class _Known(NamedTuple):
    entries: Entries
    until_ms: int
    is_stored: bool


class Subscribers:
    """The subscriptions of types without a host, from the store and from the members that this process has seen go.

    Hosts with a store write one record for each type. It is replaced as a whole, so a subscription that a new version
    of the program has dropped is gone with its first start. It counts only while the type has no host: otherwise the
    members' own subscriptions do.
    """

    def __init__(self, view: ClusterView, clock: Clock, retention_ms: int) -> None:
        self._view = view
        self._clock = clock
        self._retention_ms = retention_ms
        self.known: dict[str, _Known] = {}
        """By agent type."""
        self._records = RenewedRecords[Entries](SUBSCRIPTIONS, _encode, clock, retention_ms)
        self._saved_version = -1
        self.recipients: set[str] = set()
        """The types for which events were stored. Each needs a record, or nobody would expire them."""
        self._matches: dict[str, list[str]] = {}
        """By topic type: the known types without a host that subscribe to it."""
        self._matches_version = -1
        self._warnings = _Warnings()

    def stored(self, topic_type: str) -> list[str]:
        """The types without a host whose events on this topic wait in the store."""
        return [name for name in self._absent(topic_type) if self.known[name].is_stored]

    def stored_for_peer(self, topic_type: str) -> list[str]:
        """As ``stored``, plus the types whose subscriptions linger here: a peer that joined later never saw those."""
        lingering = [
            name
            for name in self._view.subscribers(topic_type)
            if not self._view.is_hosted(name) and name in self.known and self.known[name].is_stored
        ]
        return [*self.stored(topic_type), *lingering]

    def warn(self, topic_type: str) -> None:
        """Log, once for each absence, that a type misses events."""
        for name in self._absent(topic_type):
            self._warn_once(name, "misses the events that are published now, except those with durable=True")

    def warn_of_waiting(self, agent_type: str) -> None:
        """Log, once for each absence, that a type's events are parked."""
        self._warn_once(agent_type, "its durable events, and those of persisted agents, wait in the store")

    def _warn_once(self, agent_type: str, consequence: str) -> None:
        self._warnings.warn("agent type %r has no host and %s", agent_type, consequence)

    def _absent(self, topic_type: str) -> list[str]:
        """Every publication asks, so the matches are cached until the cluster changes."""
        view = self._view
        if self._matches_version != view.version or len(self._matches) >= MAX_CACHED:
            self._matches_version = view.version
            self._matches = {}
            self._warnings.reset(view.is_hosted)
        names = self._matches.get(topic_type)
        if names is None:
            names = self._matches[topic_type] = [
                name
                for name, known in self.known.items()
                if not view.is_hosted(name)
                and name not in view.subscribers(topic_type)  # a subscription that lingers makes it a recipient anyway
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
        if self._records.begin_period_if_due():
            self._saved_version = -1
        version = self._view.version
        if version != self._saved_version:
            await self._records.write(store, self._own_subscriptions())
            self._saved_version = version
        # The hosts of these types know their subscriptions, so an empty record must not replace theirs.
        unlisted = self.recipients - self._records.saved.keys()
        await self._records.write(store, dict.fromkeys(unlisted, frozenset()), only_if_absent=True)
        self.recipients -= self._records.saved.keys()

    def _own_subscriptions(self) -> dict[str, Entries]:
        """A type without subscriptions gets a record only to replace one that it had before."""
        own = self._view.node.record
        current = _subscriptions(own, [own, *self._view.members()])
        had_record = self.known.keys() | self._records.saved.keys()
        return {name: entries for name, entries in current.items() if entries or name in had_record}


def has_store(record: Record) -> bool:
    """Return whether a cluster member announces a store that supports records."""
    return any(feature.startswith(STORES_EVENTS) for feature in record.features)


def hosted_types(record: Record) -> set[str]:
    """A member's agent types, with those of its registered instances."""
    return {*record.types, *map(agent_type_of, record.pinned)}


def _subscriptions(host: Record, members: Iterable[Record]) -> dict[str, Entries]:
    """The subscriptions of each type of ``host``. One with a UUID, as those of AgentChat's teams, never comes back."""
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
# An outage uses up no attempt, unlike a fault of the handler itself.


def unavailable_in(error: BaseException) -> str | None:
    """What the attempt could not reach, as in ``mark_unavailable``. None for any other error.

    An exception that the handler has wrapped in another one is the handler's own.
    """
    if isinstance(error, StateError) and isinstance(error.__cause__, (StoreError, *UNREACHABLE)):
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
