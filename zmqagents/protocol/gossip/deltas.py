"""Updates that wait to be published in a DELTA (SPEC.md section 6.3)."""

from __future__ import annotations

import math

from zmqagents.protocol.members.membership import in_chunks
from zmqagents.protocol.members.overlay import CLIQUE_MAX
from zmqagents.protocol.state import NodeState
from zmqagents.protocol.wire.codec import Delta, encode_gossip
from zmqagents.protocol.wire.frames import DeathEntry
from zmqagents.protocol.wire.ids import NodeId
from zmqagents.protocol.wire.records import is_changes

GATHER_S = 0.02  # updates within this time share a DELTA; adds 0.1 s over the five hops between 1,000 nodes
DELTA_EVERY_S = 0.1  # rate limit under load: 10 DELTAs a second to each listener
MAX_CHANGES = 32  # to one record in one DELTA; beyond that, the whole record is sent, unless it is much larger
MAX_DEATHS = 4_096  # in one DELTA: 110 kB; anti-entropy spreads the rest


class DeltaBatch:
    """Records and deaths to publish once: batched in large clusters, and during bursts of joins."""

    def __init__(self, state: NodeState) -> None:
        self._state = state
        self._records: dict[NodeId, list[bytes]] = {}
        """The updates of each node: a record, or changes to it, or a record and then changes."""
        self._deaths: dict[NodeId, int] = {}
        self._last_s = -math.inf
        self._due_s: float | None = None

    def record(self, node_id: NodeId, encoded: bytes) -> None:
        """Add a node's new record, which may say that it has left, or changes to its record."""
        known = self._records.get(node_id, []) if is_changes(encoded) else []
        if len(known) < MAX_CHANGES or sum(map(len, known)) < self._state.membership.max_bytes(node_id) // 2:
            self._records[node_id] = [*known, encoded]
        else:
            self._records[node_id] = [self._state.membership.encoded(node_id) or encoded]
        self._deaths.pop(node_id, None)

    def death(self, node_id: NodeId, version: int) -> None:
        """Add a node's death at that version of its record."""
        self._records.pop(node_id, None)
        if len(self._deaths) < MAX_DEATHS:
            self._deaths[node_id] = version

    def flush(self, now_s: float) -> None:
        """Publish the pending updates if they are due."""
        if not self._records and not self._deaths:
            return
        membership = self._state.membership
        if not membership.is_large:
            is_urgent = bool(self._deaths) or membership.live_count <= CLIQUE_MAX
            self._due_s = now_s if is_urgent else self._last_s + DELTA_EVERY_S
        elif self._due_s is None:
            self._due_s = max(now_s + GATHER_S, self._last_s + DELTA_EVERY_S)
        if now_s < self._due_s:
            self._state.wake_by(self._due_s)
            return
        deaths: list[DeathEntry] = list(self._deaths.items())
        for chunk in in_chunks([encoded for updates in self._records.values() for encoded in updates]):
            self._state.publish(encode_gossip(Delta(self._state.node_id, chunk, deaths)))
            deaths = []
        self._records.clear()
        self._deaths.clear()
        self._last_s = now_s
        self._due_s = None
