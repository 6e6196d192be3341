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
from itertools import islice
from string import digits
from typing import NamedTuple

from msgspec.structs import replace

from zmqagents.errors import LocalProtocolError, RemoteProtocolError, WireCode
from zmqagents.protocol.members.overlay import FULL_MESH_MAX
from zmqagents.protocol.wire.bounds import MAX_UINT
from zmqagents.protocol.wire.frames import DeathEntry, VersionEntry
from zmqagents.protocol.wire.ids import NodeId
from zmqagents.protocol.wire.record_edits import EncodedRecord, decode_edits, encode_edits, is_edits
from zmqagents.protocol.wire.record_pages import MapPage, Pages
from zmqagents.protocol.wire.records import (
    LEFT,
    RECORD_EDITS,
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
MAX_CHANGES_BYTES = 1 << 20  # in one frame; only a single record may be larger (SPEC.md section 6.3)
MIN_EDITED_BYTES = 8 << 10  # a smaller record is sent whole, which also repairs the loss of an earlier version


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
    whole: EncodedRecord
    record: Record
    mark: int
    """The entry's contribution to the digest."""
    held: bytes | None
    """The bytes that it was made from; None if it is the result of edits."""

    @property
    def encoded(self) -> bytes:
        return self.whole.encoded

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
        self.own_whole = EncodedRecord(own, encode_record(own))
        self._own_changes: deque[bytes] = deque()
        """Encoded changes or edits of our record, one per version, up to the current one."""
        self._own_changes_bytes = 0
        self._put(_entry_of(self.own_whole))

    # -- our own record ----------------------------------------------------------------------------------------

    @property
    def own_encoded(self) -> bytes:
        """Our whole record's bytes. After edits, the first use encodes them."""
        return self.own_whole.encoded

    def publish(self, record: Record, *, may_edit: bool = True) -> Record:
        """Replace our record by ``record`` with the next version; returns the result.

        ``may_edit`` is False if a forwarder can't apply edits. Raises what ``encode_record`` does, changing nothing.
        """
        if record.node_id != self._own_id:
            raise LocalProtocolError("a node publishes its own record only")
        old, new = self.own, replace(record, version=self.own.version + 1)
        changes = encode_edits(old, new) if may_edit and self._are_edits_useful() else None
        if changes is None or len(changes) > MAX_CHANGES_BYTES:
            whole = EncodedRecord(new, encode_record(new))
            changes = encode_changes(old, new)
        else:
            whole = self.own_whole.followed_by(new, len(changes))
        self._put(_entry_of(whole))
        self._keep_changes(changes)
        return new

    def _are_edits_useful(self) -> bool:
        """Return whether our record is large, and all members apply edits: they hear the same gossip."""
        if self.own_whole.max_bytes < MIN_EDITED_BYTES:
            return False
        return all(RECORD_EDITS in record.features for record in self.live())

    def _keep_changes(self, changes: bytes | None) -> None:
        """Remember the step to our present version; None if there is only the whole record."""
        if changes is None:
            self._own_changes.clear()
            self._own_changes_bytes = 0
            return
        self._own_changes.append(changes)
        self._own_changes_bytes += len(changes)
        while self._own_changes_bytes > self.own_whole.max_bytes // 2:
            self._own_changes_bytes -= len(self._own_changes.popleft())

    def own_since(self, version: int, reader: NodeId | None = None) -> list[bytes]:
        """Return the changes to our record since this version, or else the whole record; by default, for gossip."""
        count = self.own.version - version
        if not 0 < count <= len(self._own_changes):
            return [self.own_encoded]
        changes = list(islice(reversed(self._own_changes), count))[::-1]
        # We may have published edits between our HELLO and the WELCOME that shows what the reader lacks.
        if reader is not None and not self._applies_edits(reader) and any(map(is_edits, changes)):
            return [self.own_encoded]
        if count > 1 and sum(map(len, changes)) > MAX_CHANGES_BYTES:
            return [self.own_encoded]
        return changes

    def _applies_edits(self, node_id: NodeId) -> bool:
        record = self.get(node_id)
        return record is not None and RECORD_EDITS in record.features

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

    def max_bytes(self, node_id: NodeId) -> int:
        """Return at least the size of a node's record, without encoding it; 0 if there is none."""
        entry = self._entries.get(node_id)
        return 0 if entry is None else entry.whole.max_bytes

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
        entry = self._read(encoded)
        if entry is None:
            return None  # it is known, or an earlier change was lost; the digests will reveal that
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
        if tombstone is not None and record.version <= tombstone[0]:
            return None
        if known is not None and not _is_greater(entry, known):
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

    def _read(self, encoded: bytes) -> _Entry | None:
        """Return the entry for a record, changes or edits; None if those apply to a version that the table lacks."""
        if is_edits(encoded):
            edits = decode_edits(encoded)
            base = self._entries.get(edits.node_id)
            if base is None or base.version != edits.version - 1:
                return None
            return _entry_of(base.whole.apply(edits, len(encoded)))
        whole = apply_changes(encoded, self._at_version) if is_changes(encoded) else encoded
        return None if whole is None else read_entry(whole, self._known_pages(whole))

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
        self._keep_changes(None)
        self._put(_entry_of(EncodedRecord(renewed, encode_record(renewed))))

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
            self._held.discard(old.held)
        self._entries[node_id] = entry
        if entry.held is not None:
            self._held.add(entry.held)
        if node_id == self._own_id:
            self.own, self.own_whole = entry.record, entry.whole

    def _remove(self, node_id: NodeId, version: int, now_s: float) -> None:
        entry = self._entries.pop(node_id, None)
        self.changes += 1
        if entry is not None:
            self._digest ^= entry.mark
            self._held.discard(entry.held)
        self._tombstones.pop(node_id, None)  # keeps the newest last
        self._tombstones[node_id] = (version, now_s)
        while len(self._tombstones) > MAX_TOMBSTONES:
            self._tombstones.popitem(last=False)


def read_entry(encoded: bytes, known: tuple[MapPage[SubscriptionEntry], ...] = ()) -> _Entry:
    """Decode a record into a table entry; see ``decode_record``. Raises RemoteProtocolError."""
    return _entry_of(EncodedRecord(decode_record(encoded, known), encoded, is_received=True))


def _entry_of(whole: EncodedRecord) -> _Entry:
    return _Entry(whole, whole.record, _mark(whole.record), whole.cached)


def _is_greater(entry: _Entry, known: _Entry) -> bool:
    """Return whether an entry replaces a live one. Only a tie needs their bytes."""
    if entry.version != known.version:
        return entry.version > known.version
    return not entry.live or entry.encoded > known.encoded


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
