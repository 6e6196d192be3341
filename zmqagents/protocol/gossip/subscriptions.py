"""Connections with the members that the overlay selects: with their PUB (SPEC.md section 6.3), or data (section 13)."""

from __future__ import annotations

from collections.abc import Callable

from zmqagents.protocol.connections.gossip_connections import GossipConnections
from zmqagents.protocol.members.membership import MemberChange, MemberEvent
from zmqagents.protocol.members.overlay import Ring
from zmqagents.protocol.state import NodeState
from zmqagents.protocol.wire.ids import NodeId, order_of

REVIEW_EVERY_S = 0.1  # in large clusters, so that a burst of joins changes the connections only once
SHED_ABOVE = 80
"""The number of live members above which connections are closed: hysteresis for clusters near FULL_MESH_MAX."""


class GossipSubscriptions:
    """The members to whose gossip this node subscribes. ``reach`` is called to connect with a quiet member."""

    def __init__(
        self, state: NodeState, connections: GossipConnections, reach: Callable[[NodeId, float], object]
    ) -> None:
        self._state = state
        self._connections = connections
        self._reach = reach
        self._ring = Ring()
        self._ring.add(state.node_id)
        self._heard: set[NodeId] = set()
        self._quiet: dict[NodeId, None] = {}
        self._stale = False
        self._review_at_s = 0.0

    def changed(self, change: MemberChange, now_s: float) -> None:
        """Record that a member joined, changed or is gone. Call ``settle`` afterwards."""
        node_id = change.record.node_id
        if change.record.quiet:  # it publishes nothing, and relays nothing
            self._quiet.pop(node_id, None)
            if change.change in (MemberEvent.JOINED, MemberEvent.UPDATED):
                self._quiet[node_id] = None
            return
        if change.change is MemberEvent.UPDATED:
            if node_id in self._heard:
                self._connections.subscribe(change.record, now_s)
            return
        if change.change is MemberEvent.JOINED:
            self._ring.add(node_id)
        else:
            self._ring.discard(node_id)
            self._heard.discard(node_id)
        self._stale = True

    def watch_quiet(self, now_s: float) -> None:
        """Keep a connection with each quiet member whose position is among ours, so that somebody notices its death."""
        for node_id in self._quiet:
            peer = self._state.peers.get(node_id)
            if (peer is None or peer.path is None) and self._state.node_id in self._ring.neighbours(node_id):
                self._reach(node_id, now_s)

    def settle(self, now_s: float) -> None:
        """Connect and disconnect as the changes require; in large clusters at most every REVIEW_EVERY_S."""
        if not self._stale:
            return
        if self._state.membership.is_large and now_s < self._review_at_s:
            self._state.wake_by(self._review_at_s)
            return
        self._stale = False
        self._review_at_s = now_s + REVIEW_EVERY_S
        wanted = self._ring.neighbours(self._state.node_id)
        for node_id in sorted(wanted - self._heard, key=order_of(self._state.node_id)):
            record = self._state.membership.get(node_id)
            if record is not None:
                self._connections.subscribe(record, now_s)
                self._heard.add(node_id)
        if len(self._ring) > SHED_ABOVE:
            for node_id in sorted(self._heard - wanted):
                self._connections.unsubscribe(node_id)
            self._heard &= wanted
