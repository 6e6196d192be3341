"""The membership table: who is in the cluster, as far as this node knows (SPEC.md section 6).

It is a state-based CRDT. Each node id maps to an entry, the entries of one id are totally ordered, and merging keeps
the greater: commutative, associative and idempotent by construction. The order is: version, then tombstone (dead or
left) above live, then the record's bytes (two of one version exist only if a node breaks the single-writer rule). A
death is SWIM's confirmed suspicion (Das, Gupta, Motivala 2002): any node may declare it at the version it knows, and
only the accused can refute it, with a higher version.
"""

from __future__ import annotations

import hashlib
from collections import OrderedDict, deque
from collections.abc import Iterable, Iterator
from enum import Enum, auto
from string import digits
from typing import NamedTuple

from msgspec.structs import replace

from zmqagents.errors import LocalProtocolError, RemoteProtocolError, WireCode
from zmqagents.protocol.members.overlay import FULL_MESH_MAX
from zmqagents.protocol.wire.bounds import MAX_UINT
from zmqagents.protocol.wire.frames import DeathEntry, VersionEntry
from zmqagents.protocol.wire.ids import NodeId
from zmqagents.protocol.wire.record_pages import MapPage, Pages
from zmqagents.protocol.wire.records import (
    LEFT,
    Record,
    SubscriptionEntry,
    apply_changes,
    author_of,
    decode_record,
    encode_changes,
    encode_record,
    is_changes,
)

MAX_NODES = 8_192  # SPEC.md section 10
MAX_TOMBSTONES = 4_096
TOMBSTONE_LIFE_S = 600.0  # far longer than stale gossip circulates
MAX_PUSH_BYTES = 1 << 17  # 32 parts that are small enough for a slow link


class MemberEvent(Enum):
    """How a merge changed one member."""

    JOINED = auto()
    UPDATED = auto()
    LEFT = auto()
    DIED = auto()


class MemberChange(NamedTuple):
    """One change. ``record`` is the newest known, or the last one if the node is gone."""

    change: MemberEvent
    record: Record
    previous: Record | None


class _Entry(NamedTuple):
    encoded: bytes
    record: Record
    mark: int
    """The entry's contribution to the digest."""

    @property
    def version(self) -> int:
        return self.record.version

    @property
    def live(self) -> bool:
        """Whether the node has not left. Only our own entry stays after that."""
        return self.record.phase is not LEFT


class Membership:
    """The table of one node. All times are seconds of the caller's monotonic clock."""

    def __init__(self, own: Record) -> None:
        self._own_id = own.node_id
        self._cluster = own.cluster
        self._entries: dict[NodeId, _Entry] = {}
        self._tombstones: OrderedDict[NodeId, tuple[int, float]] = OrderedDict()  # id -> (version, since_s)
        self._held: set[bytes] = set()  # the entries' bytes, to recognise known records without decoding them
        self._digest = 0
        self.changes = 0
        """The number of changes of the table."""
        self.refutations = 0
        """The number of times that this node was declared dead."""
        self.own = own
        """Our record as published; ``publish`` replaces it."""
        self.own_encoded = encode_record(own)
        self._own_changes: deque[bytes] = deque()
        """Encoded changes of our record, one per version, up to the current one."""
        self._put(_Entry(self.own_encoded, own, _mark(own)))

    # -- our own record ----------------------------------------------------------------------------------------

    def publish(self, record: Record) -> Record:
        """Replace our record by ``record`` with the next version; returns the result."""
        if record.node_id != self._own_id:
            raise LocalProtocolError("a node publishes its own record only")
        old, new = self.own, replace(record, version=self.own.version + 1)
        self._put(_Entry(encode_record(new), new, _mark(new)))
        changes = encode_changes(old, new)
        if changes is None:
            self._own_changes.clear()
        else:
            self._own_changes.append(changes)
            while sum(map(len, self._own_changes)) > len(self.own_encoded) // 2:
                self._own_changes.popleft()
        return new

    def own_since(self, version: int) -> list[bytes]:
        """Return the changes to our record since this version, or else the whole record."""
        count = self.own.version - version
        return list(self._own_changes)[-count:] if 0 < count <= len(self._own_changes) else [self.own_encoded]

    # -- reading -----------------------------------------------------------------------------------------------

    def get(self, node_id: NodeId) -> Record | None:
        """Return the record of a live node."""
        entry = self._entries.get(node_id)
        return entry.record if entry is not None and entry.record.phase is not LEFT else None

    def is_quiet(self, node_id: NodeId) -> bool:
        """Return whether the node is a quiet member (SPEC.md section 13)."""
        record = self.get(node_id)
        return record is not None and record.quiet > 0

    def shares_host(self, record: Record) -> bool:
        """Return whether the record's endpoints differ from ours only in their ports."""
        ours, theirs = ({endpoint.rstrip(digits) for endpoint in member.endpoints} for member in (self.own, record))
        return bool(ours) and ours == theirs

    def __contains__(self, node_id: NodeId) -> bool:
        return node_id in self._entries

    def encoded(self, node_id: NodeId) -> bytes | None:
        """Return the record of a live node, encoded as it was received."""
        entry = self._entries.get(node_id)
        return entry.encoded if entry is not None and entry.live else None

    def live(self) -> Iterator[Record]:
        """Return the records of all live nodes, including this one."""
        return (entry.record for entry in self._entries.values())

    @property
    def live_count(self) -> int:
        """Number of live nodes, including this one."""
        return len(self._entries)

    @property
    def is_large(self) -> bool:
        """Whether updates must be relayed, because the overlay is no full mesh (SPEC.md section 6.3)."""
        return len(self._entries) > FULL_MESH_MAX

    def unheld(self, records: Iterable[bytes]) -> list[bytes]:
        """Return the records that are not in the table byte for byte; merging the others would change nothing."""
        held = self._held
        return [encoded for encoded in records if encoded not in held]

    @property
    def digest(self) -> bytes:
        """An 8-byte hash of the live entries, equal on nodes with equal tables (SPEC.md section 6.2)."""
        return self._digest.to_bytes(8, "big")

    def has_tombstone(self, node_id: NodeId) -> bool:
        """Return whether there is a tombstone for the node: it died or left."""
        return node_id in self._tombstones

    def tombstone_version(self, node_id: NodeId) -> int | None:
        """Return the version of the node's tombstone; None if there is none."""
        tombstone = self._tombstones.get(node_id)
        return tombstone[0] if tombstone is not None else None

    def versions(self) -> list[VersionEntry]:
        """Return the versions of all entries and tombstones, for a SYNC_PULL."""
        held: list[VersionEntry] = [(node_id, entry.version, False) for node_id, entry in self._entries.items()]
        held.extend((node_id, version, True) for node_id, (version, _) in self._tombstones.items())
        return held[:MAX_NODES]

    # -- merging -----------------------------------------------------------------------------------------------

    def merge(self, encoded: bytes, now_s: float) -> MemberChange | None:
        """Merge a record from the network.

        Raises RemoteProtocolError, changing nothing, if it is illegal or the table is full.
        """
        if encoded in self._held:
            return None
        if is_changes(encoded):
            whole = apply_changes(encoded, self._at_version)
            if whole is None:
                return None  # an earlier change was lost; the digests will reveal it
            encoded = whole
        entry = read_entry(encoded, self._known_pages(encoded))
        record = entry.record
        if record.cluster != self._cluster:
            raise RemoteProtocolError(WireCode.WRONG_CLUSTER, f"a record of cluster {record.cluster!r:.80}")
        node_id = record.node_id
        known = self._entries.get(node_id)
        if node_id == self._own_id:
            self._read_own(record)
            return None
        left = record.phase is LEFT
        tombstone = self._tombstones.get(node_id)
        if (tombstone is not None and record.version <= tombstone[0]) or (
            known is not None and (record.version, left, encoded) <= (known.record.version, False, known.encoded)
        ):
            return None
        if known is None and not left and len(self._entries) >= MAX_NODES:
            raise RemoteProtocolError(WireCode.TOO_LARGE, f"the table holds {MAX_NODES:,} nodes already")
        if left:
            self._remove(node_id, record.version, now_s)
            return MemberChange(MemberEvent.LEFT, record, known.record) if known is not None else None
        if tombstone is not None:
            del self._tombstones[node_id]
        self._put(entry)
        if known is None:
            return MemberChange(MemberEvent.JOINED, record, None)
        return MemberChange(MemberEvent.UPDATED, record, known.record)

    def _at_version(self, node_id: NodeId, version: int) -> bytes | None:
        entry = self._entries.get(node_id)
        return entry.encoded if entry is not None and entry.version == version else None

    def _known_pages(self, encoded: bytes) -> tuple[MapPage[SubscriptionEntry], ...]:
        """Return the subscription pages of the record that this one replaces, to be reused."""
        author = author_of(encoded)
        entry = self._entries.get(author) if author is not None else None
        subscriptions = entry.record.subscriptions if entry is not None else ()
        return subscriptions.pages if isinstance(subscriptions, Pages) else ()

    def _read_own(self, record: Record) -> None:
        """Publish a higher version if another node has a newer one of our record (made to refute a death)."""
        if record.version > self.own.version:
            self._supersede(record.version)

    def mark_dead(self, node_id: NodeId, version: int, now_s: float) -> MemberChange | None:
        """Mark a node dead at ``version``. If it is this node, refute that with a higher version of ``own``.

        Raises RemoteProtocolError, changing nothing, if it is this node and there is no higher version.
        """
        if node_id == self._own_id:
            if version >= self.own.version:
                self._supersede(version)
            return None
        known = self._entries.get(node_id)
        tombstone = self._tombstones.get(node_id)
        if (known is not None and known.version > version) or (tombstone is not None and tombstone[0] >= version):
            return None
        self._remove(node_id, version, now_s)
        return MemberChange(MemberEvent.DIED, known.record, known.record) if known is not None else None

    def _supersede(self, version: int) -> None:
        """Raise our record's version above ``version``."""
        if version >= MAX_UINT:
            raise RemoteProtocolError(
                WireCode.BAD_FIELD, "gossip about this node has the maximum version, and can't be refuted"
            )
        self.refutations += 1
        renewed = replace(self.own, version=version + 1)
        self._own_changes.clear()
        self._put(_Entry(encode_record(renewed), renewed, _mark(renewed)))

    def expire(self, now_s: float) -> None:
        """Drop expired tombstones."""
        while self._tombstones:
            node_id, (_, since_s) = next(iter(self._tombstones.items()))
            if now_s - since_s < TOMBSTONE_LIFE_S and len(self._tombstones) <= MAX_TOMBSTONES:
                return
            del self._tombstones[node_id]

    # -- anti-entropy ------------------------------------------------------------------------------------------

    def newer_than(self, entries: Iterable[VersionEntry]) -> tuple[list[list[bytes]], list[DeathEntry], bool]:
        """Return the response to a SYNC_PULL: chunks of records, deaths, and whether the puller has anything newer."""
        theirs = {entry[0]: (entry[1], entry[2]) for entry in entries}
        records = [
            entry.encoded
            for node_id, entry in self._entries.items()
            if entry.record.version > theirs.get(node_id, _UNKNOWN)[0]
        ]
        deaths: list[DeathEntry] = [
            (node_id, version)
            for node_id, (version, _) in self._tombstones.items()
            if node_id in theirs and (version, True) > theirs[node_id]
        ]
        wanted = any(
            self._order_of(node_id) < order and (node_id in self._entries or not order[1])
            for node_id, order in theirs.items()
        )
        return in_chunks(records), deaths, wanted

    def _order_of(self, node_id: NodeId) -> tuple[int, bool]:
        entry = self._entries.get(node_id)
        if entry is not None:
            return (entry.version, False)
        tombstone = self._tombstones.get(node_id)
        return (tombstone[0], True) if tombstone is not None else (0, False)

    # -- storage -----------------------------------------------------------------------------------------------

    def _put(self, entry: _Entry) -> None:
        self.changes += 1
        node_id = entry.record.node_id
        self._digest ^= entry.mark
        old = self._entries.get(node_id)
        if old is not None:
            self._digest ^= old.mark
            self._held.discard(old.encoded)
        self._entries[node_id] = entry
        self._held.add(entry.encoded)
        if node_id == self._own_id:
            self.own, self.own_encoded = entry.record, entry.encoded

    def _remove(self, node_id: NodeId, version: int, now_s: float) -> None:
        entry = self._entries.pop(node_id, None)
        self.changes += 1
        if entry is not None:
            self._digest ^= entry.mark
            self._held.discard(entry.encoded)
        self._tombstones.pop(node_id, None)  # keeps the newest last
        self._tombstones[node_id] = (version, now_s)
        while len(self._tombstones) > MAX_TOMBSTONES:
            self._tombstones.popitem(last=False)


def read_entry(encoded: bytes, known: tuple[MapPage[SubscriptionEntry], ...] = ()) -> _Entry:
    """Decode a record into a table entry; see ``decode_record``. Raises RemoteProtocolError."""
    record = decode_record(encoded, known)
    return _Entry(encoded, record, _mark(record))


def _mark(record: Record) -> int:
    data = record.node_id + record.version.to_bytes(8, "big")
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest(), "big")


_UNKNOWN = (0, False)


def in_chunks(records: list[bytes]) -> list[list[bytes]]:
    """Split records into lists of at most MAX_PUSH_BYTES, or of one record; always at least one list."""
    chunks: list[list[bytes]] = [[]]
    size = 0
    for record in records:
        if chunks[-1] and size + len(record) > MAX_PUSH_BYTES:
            chunks.append([])
            size = 0
        chunks[-1].append(record)
        size += len(record)
    return chunks
