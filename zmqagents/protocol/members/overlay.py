"""The gossip overlay: which members a node listens to, computed from the ids of the live members (SPEC.md section 6.3).

Up to FULL_MESH_MAX members the overlay is a full mesh, so an update takes one hop. Above that, a node listens to about
log2 n + 3 others: the fingers of Chord (Stoica, Morris, Karger, Kaashoek, Balakrishnan 2001), and two neighbours on
each side. These keep the graph strongly connected whatever the hashes are, even when every second member has just died.

Rejected: random peers (HyParView, Leitão 2007), which need a protocol of their own to stay connected and balanced;
fingers over ranks instead of positions, which have a smaller diameter, but each join shifts some connections of every
node; a tree (Plumtree), which sends each record once instead of a dozen times, but heals slowly.
"""

from __future__ import annotations

import hashlib
from bisect import bisect_left
from functools import lru_cache

from zmqagents.protocol.wire.ids import NodeId

FULL_MESH_MAX = 64
"""Largest cluster, this node included, in which every node listens to every other: 63 connections are cheap."""

CLIQUE_MAX = 8
"""Largest cluster in which nodes dial everybody that discovery shows, and keep those data connections open."""

BESIDE = 2
"""Neighbours to listen to on each side of the ring."""

_POSITION_BITS = 64
_POSITION_BYTES = _POSITION_BITS // 8
_RING = 1 << _POSITION_BITS


@lru_cache(maxsize=16_384)  # twice the nodes that a table holds
def _with_position(node_id: NodeId) -> bytes:
    """Return the id, prefixed with its position on the ring, so that sorting gives the order of the ring."""
    return hashlib.blake2b(node_id, digest_size=_POSITION_BYTES).digest() + node_id


def ring_position(node_id: NodeId) -> float:
    """Return the id's position on the ring, in [0, 1)."""
    return int.from_bytes(_with_position(node_id)[:_POSITION_BYTES], "big") / _RING


class Ring:
    """The live members in the order of the ring. Cached between changes, because sorting is the expensive part."""

    def __init__(self) -> None:
        self._members: list[bytes] = []
        self._sorted = True

    def __len__(self) -> int:
        return len(self._members)

    def add(self, node_id: NodeId) -> None:
        """Add a member, which must not be on the ring yet."""
        self._members.append(_with_position(node_id))
        self._sorted = False

    def discard(self, node_id: NodeId) -> None:
        """Remove a member if it is on the ring."""
        members = self._in_order()
        entry = _with_position(node_id)
        index = bisect_left(members, entry)
        if index < len(members) and members[index] == entry:
            del members[index]

    def neighbours(self, own: NodeId) -> set[NodeId]:
        """Return the members that ``own`` listens to; it must be on the ring."""
        members = self._in_order()
        count = len(members)
        if count <= FULL_MESH_MAX:
            found = {entry[_POSITION_BYTES:] for entry in members}
        else:
            at = bisect_left(members, _with_position(own))
            found = {members[(at + step) % count][_POSITION_BYTES:] for step in range(-BESIDE, BESIDE + 1)}
            found.update(self._fingers(own, members[(at + 1) % count]))
        found.discard(own)
        return found

    def _fingers(self, own: NodeId, successor: bytes) -> set[NodeId]:
        """Return the successors of own + 2^k, from the farthest finger down to the next member."""
        members = self._members
        start = int.from_bytes(_with_position(own)[:_POSITION_BYTES], "big")
        fingers: set[NodeId] = set()
        for k in reversed(range(_POSITION_BITS)):
            target = ((start + (1 << k)) % _RING).to_bytes(_POSITION_BYTES, "big")
            finger = members[bisect_left(members, target) % len(members)]
            if finger == successor:  # all nearer fingers are the same
                break
            fingers.add(finger[_POSITION_BYTES:])
        return fingers

    def _in_order(self) -> list[bytes]:
        if not self._sorted:
            self._members.sort()
            self._sorted = True
        return self._members
