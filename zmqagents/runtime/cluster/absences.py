"""The table of absent hosts: former members, and what they hosted that no member hosts now (SPEC.md section 6.7).

It tells a type that was here from one that never existed. Calls wait longer for the first, ``ask_all`` reports it, and
errors and commands say who hosted it.

An entry loses a type or an instance as soon as any member hosts it, whatever its name or machine, and ends with the
last one. So a restart, a reload and a scale-down leave no trace. What a new release no longer hosts ends with the
arrival of the host's *successor*; see ``_find_successors``.

*Rejected:* telling a successor by its machine. One machine may run several workers, each with types of its own.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from operator import attrgetter

from msgspec import Struct
from msgspec.structs import replace

from zmqagents._platform import environment
from zmqagents._text import abridged, printable
from zmqagents.protocol.members.csharp import HANDLERS_SUFFIX
from zmqagents.protocol.members.membership import MemberChange, MemberEvent
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire.frames import Uint
from zmqagents.protocol.wire.ids import AgentKey, NodeId, agent_type_of, short
from zmqagents.protocol.wire.records import RUNNER, Phase, Record, SubscriptionEntry, SubscriptionKind

LIFE_MS = 86_400_000  # a machine that is off overnight is still missed in the morning
SUCCESSION_MS = 120_000  # for a restarted process to load what it registers after its start
MAX_HOSTS = 256  # beyond this or MAX_BYTES, the oldest entries are dropped
MAX_BYTES = 1 << 20
MAX_LIST_BYTES = 1 << 17  # of each of an entry's three lists; the rest is dropped
ITEM_BYTES = 16  # around a name or a subscription in JSON
ENTRY_BYTES = 256  # the same for an entry
MAX_NAMES_CHARS = 120

_TEAM_TYPE = re.compile(r"_[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}\Z")
"""AgentChat gives each team's agents types of their own, which never return."""


class Absence(Struct, frozen=True):
    """An entry of the table, as members exchange it."""

    node: NodeId
    instance_id: str
    has_died: bool = False
    age_ms: Uint = 0
    """How long it had been absent when the entry was made or sent. Clocks differ, so no time of day travels."""
    started_ms: Uint = 0
    runner: str = ""
    """The runner that has stopped it, which does so only to replace it. A crashed worker returns under its own name."""
    types: frozenset[str] = frozenset()
    instances: frozenset[AgentKey] = frozenset()
    subscriptions: tuple[SubscriptionEntry, ...] = ()

    def size_bytes(self) -> int:
        """Return about how large it is in JSON."""
        texts = (self.instance_id, self.runner, *self.types, *self.instances)
        return ENTRY_BYTES + sum(map(_size_bytes, texts)) + sum(map(_size_bytes, self.subscriptions))

    def had(self, agent: AgentKey) -> bool:
        """Return whether it hosted the agent, or ran its handlers in C#."""
        agent_type = agent_type_of(agent)
        return agent_type in self.types or agent in self.instances or agent_type + HANDLERS_SUFFIX in self.types


@dataclass(frozen=True, slots=True)
class AbsentHost:
    """A former member, and what it hosted that no process hosts now."""

    instance_id: str
    node_id: str
    agent_types: tuple[str, ...]
    instances: tuple[str, ...]
    until_ms: int
    """When it was missed, in milliseconds since 1970 by this host's clock."""
    fate: str
    """``"left"`` or ``"died"``."""

    def names(self) -> str:
        """Return its types and instances, for people."""
        return abridged(printable(", ".join((*self.agent_types, *self.instances))), MAX_NAMES_CHARS)

    def __str__(self) -> str:
        name = printable(self.instance_id) or short(bytes.fromhex(self.node_id))
        return f"{name} hosted {self.names()} until {_time_of_day(self.until_ms)}, and {self.fate}"


@dataclass(slots=True)
class _Entry:
    """An absence, with times by this host's uptime."""

    absence: Absence
    since_ms: int
    size_bytes: int
    succeeded_ms: int | None = None
    """Since when it has had a successor; None while it has none."""
    is_replaced: bool = False
    """Whether its runner has a newer worker, which has completed its set-up before it joined."""


class AbsentHosts:
    """The table of one started runtime."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._entries: dict[NodeId, _Entry] = {}
        self._pruned_at = -1
        """The number of changes of the membership table that the entries take into account."""
        self._pruned_version = 0
        """The same for the directory's version."""

    def __bool__(self) -> bool:
        return bool(self._current())

    # -- updates -----------------------------------------------------------------------------------------------

    def member_changed(self, change: MemberChange) -> None:
        """Remember a host that has begun to stop or is gone, and forget what another has taken over."""
        record = change.record
        is_gone = change.change in (MemberEvent.LEFT, MemberEvent.DIED)
        has_hosted = (change.previous or record).phase is not Phase.JOINING or record.phase is Phase.LEAVING
        if (is_gone or record.phase is Phase.LEAVING) and has_hosted and not record.guest:
            self._add(_absence_of(record))
        self.prune()

    def merge(self, absences: Iterable[Absence]) -> None:
        """Add another member's entries. Of two accounts, a goodbye counts: the other has only missed it."""
        for absence in absences:
            known = self._entries.get(absence.node)
            is_news = known is None or (known.absence.has_died and not absence.has_died)
            if is_news and absence.node not in self._node.membership and absence.age_ms < LIFE_MS:
                self._add(absence)

    def _add(self, absence: Absence) -> None:
        absence = self._unhosted(absence)
        if not (absence.types or absence.instances):
            self._entries.pop(absence.node, None)
            return
        absence = replace(
            absence,
            types=frozenset(_fitting(sorted(absence.types))),
            instances=frozenset(_fitting(sorted(absence.instances))),
            subscriptions=tuple(_fitting(_own_subscriptions(absence))),
        )
        self._entries[absence.node] = _Entry(absence, _now_ms() - absence.age_ms, absence.size_bytes())
        self._pruned_at = -1
        while len(self._entries) > MAX_HOSTS or sum(entry.size_bytes for entry in self._entries.values()) > MAX_BYTES:
            del self._entries[min(self._entries.values(), key=attrgetter("since_ms")).absence.node]

    def prune(self) -> None:
        """Drop what has a host again, and what has expired. Call it whenever hosts have changed."""
        if not self._entries:
            return
        now_ms = _now_ms()
        membership = self._node.membership
        has_changed = self._pruned_at != membership.changes
        self._pruned_at = membership.changes
        changed = self._node.directory.changed_since(self._pruned_version)
        self._pruned_version = self._node.directory.version
        if has_changed:
            self._find_successors(now_ms)
        for node_id, entry in list(self._entries.items()):
            if has_changed:
                entry.absence = self._unhosted(entry.absence, changed)
            is_empty = not (entry.absence.types or entry.absence.instances)
            is_succeeded = entry.succeeded_ms is not None and now_ms - entry.succeeded_ms >= SUCCESSION_MS
            if is_empty or is_succeeded or now_ms - entry.since_ms >= LIFE_MS:
                del self._entries[node_id]

    def _unhosted(self, absence: Absence, changed: set[str] | None = None) -> Absence:
        """Return the absence without what has a host. Given the ``changed`` types and instances, look only at those."""
        directory = self._node.directory
        types = absence.types
        instances = absence.instances
        if changed is not None:
            types &= changed
        if changed is not None and not any(map(directory.hosts, changed)):  # a type's host has all its instances
            instances &= changed
        hosted = {key for key in instances if directory.instance_host(key) or directory.hosts(agent_type_of(key))}
        return replace(
            absence,
            types=absence.types - {name for name in types if directory.process_count(name)},
            instances=absence.instances - hosted,
        )

    def _find_successors(self, now_ms: int) -> None:
        """Find the member that has taken each host's place: its runner's newer worker, or one with its name."""
        members = [record for record in self._node.membership.live() if record.phase is Phase.ACTIVE]
        members.sort(key=attrgetter("started_ms"))
        by_name = {record.instance_id: record for record in members if record.instance_id and not record.guest}
        has_runners = any(entry.absence.runner for entry in self._entries.values())
        newest = {_runner_of(record): record for record in members} if has_runners else {}
        for entry in self._entries.values():
            absence = entry.absence
            worker = newest.get(absence.runner) if absence.runner else None
            entry.is_replaced = worker is not None and worker.started_ms > absence.started_ms
            if not (entry.is_replaced or absence.instance_id in by_name):
                entry.succeeded_ms = None
            elif entry.succeeded_ms is None:
                entry.succeeded_ms = now_ms

    # -- queries -----------------------------------------------------------------------------------------------

    def _current(self) -> list[_Entry]:
        """Return the entries, the latest first."""
        self.prune()
        return sorted(self._entries.values(), key=attrgetter("since_ms"))[::-1]

    def _entry_of(self, agent: AgentKey) -> _Entry | None:
        return next((entry for entry in self._current() if entry.absence.had(agent)), None)

    def is_absent(self, agent: AgentKey) -> bool:
        """Return whether the agent had a host, and has none now."""
        self.prune()
        return any(entry.absence.had(agent) for entry in self._entries.values())  # unsorted: each waiting call asks

    def is_retired(self, agent: AgentKey) -> bool:
        """Return whether a reload has just replaced the agent's last host by one that doesn't have it."""
        entry = self._entry_of(agent)
        return entry is not None and entry.is_replaced

    def account_of(self, agent: AgentKey) -> str:
        """Return a sentence that says who has hosted the agent last; empty unless it ``is_absent``."""
        entry = self._entry_of(agent)
        if entry is None:
            return ""
        host = _host_of(entry)
        label = f"{printable(host.instance_id)} ({short(entry.absence.node)})".lstrip()
        fate = "is stopping" if entry.absence.node in self._node.membership else host.fate
        return f"{label} hosted it until {_time_of_day(host.until_ms)}, and {fate}."

    def hosts(self) -> list[AbsentHost]:
        """Return the hosts that are gone and were not replaced, the latest first."""
        membership = self._node.membership
        entries = (entry for entry in self._current() if not entry.is_replaced)
        return [_host_of(entry) for entry in entries if entry.absence.node not in membership]

    def subscribers(self, topic_type: str, source: str) -> Iterator[AgentKey]:
        """Yield the absent agents that a topic may have reached. A custom subscription may have matched any."""
        for entry in self._current():
            absence = entry.absence
            for subscription in () if entry.is_replaced else absence.subscriptions:
                if subscription.kind is SubscriptionKind.OPAQUE:
                    yield from agents_of(absence.types, absence.instances, source)
                elif _matches(subscription, topic_type) and absence.had(key := f"{subscription.agent_type}/{source}"):
                    yield key

    def to_send(self, max_bytes: int) -> list[Absence]:
        """Return the latest entries that fit into a message. A host that is still stopping speaks for itself."""
        now_ms = _now_ms()
        absences = []
        for entry in self._current():
            if entry.absence.node not in self._node.membership and entry.size_bytes <= max_bytes:
                max_bytes -= entry.size_bytes
                absences.append(replace(entry.absence, age_ms=now_ms - entry.since_ms))
        return absences


def agents_of(types: Iterable[str], instances: Iterable[AgentKey], source: str) -> list[AgentKey]:
    """Return the agents that stand for a host whose custom subscriptions can't be evaluated."""
    return sorted([*(f"{agent_type}/{source}" for agent_type in types), *instances])


def _absence_of(record: Record) -> Absence:
    # A host that has begun to stop has left, even if its last record was lost, or came after the end of its link.
    has_died = record.phase is Phase.ACTIVE
    return Absence(
        node=record.node_id,
        instance_id=record.instance_id,
        has_died=has_died,
        started_ms=record.started_ms,
        runner="" if has_died else _runner_of(record),
        types=frozenset(name for name in record.types if not _TEAM_TYPE.search(name)),
        instances=frozenset(record.pinned),
        subscriptions=tuple(record.subscriptions.values()),
    )


def _own_subscriptions(absence: Absence) -> list[SubscriptionEntry]:
    """Return the subscriptions that may lead to its absent agents, each once."""
    types = {*absence.types, *map(agent_type_of, absence.instances)}
    return [
        subscription
        for subscription in dict.fromkeys(absence.subscriptions)
        if subscription.kind is SubscriptionKind.OPAQUE
        or subscription.agent_type in types
        or subscription.agent_type + HANDLERS_SUFFIX in types
    ]


def _runner_of(record: Record) -> str:
    return next((name.removeprefix(RUNNER) for name in record.features if name.startswith(RUNNER)), "")


def _matches(subscription: SubscriptionEntry, topic_type: str) -> bool:
    if subscription.kind is SubscriptionKind.PREFIX:
        return topic_type.startswith(subscription.match)
    return topic_type == subscription.match


def _size_bytes(item: str | SubscriptionEntry) -> int:
    text = item if isinstance(item, str) else item.match + item.agent_type
    return ITEM_BYTES + len(text.encode(errors="replace"))


def _fitting[T: (str, SubscriptionEntry)](items: Iterable[T]) -> Iterator[T]:
    left_bytes = MAX_LIST_BYTES
    for item in items:
        left_bytes -= _size_bytes(item)
        if left_bytes < 0:
            return
        yield item


def _host_of(entry: _Entry) -> AbsentHost:
    absence = entry.absence
    return AbsentHost(
        instance_id=absence.instance_id,
        node_id=absence.node.hex(),
        agent_types=tuple(sorted(absence.types)),
        instances=tuple(sorted(absence.instances)),
        until_ms=environment.current.wall_us() // 1_000 - (_now_ms() - entry.since_ms),
        fate="died" if absence.has_died else "left",
    )


def _now_ms() -> int:
    return environment.current.uptime_us() // 1_000


def _time_of_day(at_ms: int) -> str:
    """Return a local time, with its zone, since an error may be read on another machine."""
    return f"{datetime.fromtimestamp(at_ms / 1_000, UTC).astimezone():%a %H:%M:%S %Z}"
