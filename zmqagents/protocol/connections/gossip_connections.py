"""The SUB connections to the PUB sockets of members, for gossip (SPEC.md section 6.4).

If a process has died and another has taken its port, two records name one endpoint. Both members share the connection,
so its state proves nothing about either; the one that sends no gossip is dead.

**First handshakes are paced.** Forty members that start together need 1,560 connections. If they dial them all at once,
PONGs wait behind the handshakes, connections time out, and more handshakes follow. With two at a time in each process,
a fast machine still has its mesh in a moment, and a slow one builds it at its own pace.
"""

from __future__ import annotations

import math
from heapq import nsmallest

from zmqagents.protocol.effects import Subscribe, Unsubscribe
from zmqagents.protocol.liveness.dial import EXTRA_HANDSHAKES, MAX_HANDSHAKE_S, Dial
from zmqagents.protocol.members.overlay import CLIQUE_MAX
from zmqagents.protocol.state import NodeState
from zmqagents.protocol.wire.ids import NodeId, order_of
from zmqagents.protocol.wire.records import Record

SILENT_BEATS = 3  # missed heartbeats on a connection that is up: another node's PUB may be at that endpoint
UNHEARD_BEATS = 3.5  # heartbeats that a PUB has missed before a forwarder is asked for them: one may be lost or late
MAX_OPENING = 2  # first handshakes at a time, in a cluster of more than CLIQUE_MAX
OPENS_WITHIN_S = 1.0  # or longer if the last one was slow; after that, the member is probably behind NAT


class GossipConnections:
    """The gossip connections of one node, one per member."""

    def __init__(self, state: NodeState) -> None:
        self._state = state
        self.wanted: dict[NodeId, None] = {}
        """Members whose gossip we want, directly or by a forwarder."""
        self._dials: dict[NodeId, Dial] = {}
        self.queued: dict[NodeId, Dial] = {}
        """The dials that wait for their turn. They are no evidence yet."""
        self._opening: set[NodeId] = set()
        self._opens_within_s = OPENS_WITHIN_S
        self._users: dict[str, list[NodeId]] = {}
        self._shared_since_s: dict[str, float] = {}

    def dial_to(self, node_id: NodeId) -> Dial | None:
        """Return the state of the connection with the member's PUB; None if there is none."""
        dial = self._dials.get(node_id)
        if dial is None or len(self._users.get(dial.endpoint, ())) < 2 or dial.refused:
            return dial
        return Dial(dial.endpoints, self._shared_since_s[dial.endpoint])

    def is_up(self, node_id: NodeId) -> bool:
        """Return whether the connection with the member's own PUB is up."""
        dial = self.dial_to(node_id)
        return dial is not None and dial.up

    def hears(self, node_id: NodeId, now_s: float) -> bool:
        """Return whether gossip arrives from the member's own PUB."""
        peer = self._state.peers.get(node_id)
        if peer is None or not self.is_up(node_id):
            return False
        return now_s - peer.gossip_heard_s < UNHEARD_BEATS * self._state.limits.heartbeat_s

    def nodes(self) -> list[NodeId]:
        """Return the members with a gossip connection, as a copy."""
        return list(self._dials)

    def at(self, endpoint: str) -> list[tuple[NodeId, Dial]]:
        """Return the members that are dialled at the endpoint."""
        return [(node_id, self._dials[node_id]) for node_id in self._users.get(endpoint, ())]

    # -- subscriptions -----------------------------------------------------------------------------------------

    def subscribe(self, record: Record, now_s: float) -> None:
        """Subscribe to the member's gossip at the endpoints of its current record, when its turn has come."""
        node_id = record.node_id
        self.wanted[node_id] = None
        own = self._state.membership.own.gossip_endpoints  # a connection with our own PUB is no evidence
        endpoints = tuple(endpoint for endpoint in record.gossip_endpoints if endpoint not in own)
        known = self._dials.get(node_id) or self.queued.get(node_id)
        if known is not None and known.endpoints == endpoints:
            return
        self._drop(node_id)
        if endpoints:
            self.queued[node_id] = Dial(endpoints, now_s)
            self.dial_queued(now_s)

    def unsubscribe(self, node_id: NodeId) -> None:
        """End the subscription to the member's gossip."""
        self.wanted.pop(node_id, None)
        self._drop(node_id)

    # -- dialling ----------------------------------------------------------------------------------------------

    def dial_queued(self, now_s: float) -> None:
        """Start the dials whose turn has come. Each node takes the members in another order."""
        if not self.queued:
            return
        self._opening = {node_id for node_id in self._opening if self._is_opening(node_id, now_s)}
        count = len(self.queued)
        if len(self.wanted) >= CLIQUE_MAX:
            count = max(MAX_OPENING - len(self._opening), 0)
        for node_id in nsmallest(count, self.queued, key=order_of(self._state.node_id)):
            self._dials[node_id] = Dial(self.queued.pop(node_id).endpoints, now_s)
            self._opening.add(node_id)
            self._use(node_id, now_s)

    def _is_opening(self, node_id: NodeId, now_s: float) -> bool:
        dial = self._dials[node_id]
        return not (dial.complete or dial.refused) and now_s - dial.since_s < self._opens_within_s

    def up(self, dial: Dial, now_s: float) -> None:
        """Record a completed handshake."""
        is_first = not dial.complete
        dial.succeeded(now_s)
        if is_first and dial.handshake_s is not None:
            self._opens_within_s = min(OPENS_WITHIN_S + EXTRA_HANDSHAKES * dial.handshake_s, MAX_HANDSHAKE_S)

    def refused(self, node_id: NodeId, now_s: float) -> None:
        """Record a refused connection, and dial the member's next endpoint, if any."""
        dial = self._dials[node_id]
        old = dial.endpoint
        if dial.record_refusal():
            dial.tried_s = now_s
            self._leave(node_id, old)
            self._use(node_id, now_s)

    def leave_silent(self, now_s: float) -> None:
        """Dial the next endpoint of each member whose gossip doesn't arrive."""
        silent_after_s = SILENT_BEATS * self._state.limits.heartbeat_s
        for node_id, dial in self._dials.items():
            peer = self._state.peers.get(node_id)
            heard_s = peer.gossip_heard_s if peer is not None else -math.inf
            if heard_s > dial.tried_s and not dial.met:
                dial.meets()
            handshake_s = peer.timing.handshake_s if peer is not None else None
            if dial.is_overdue(now_s, silent_after_s, stretch=self._state.limits.stretch, handshake_s=handshake_s):
                old = dial.endpoint
                dial.move(now_s)
                self._leave(node_id, old)
                self._use(node_id, now_s)

    def restart(self, now_s: float) -> None:
        """Restart all timeouts: this process was suspended."""
        for dial in self._dials.values():
            dial.restart(now_s)
        self._shared_since_s = dict.fromkeys(self._shared_since_s, now_s)

    def _drop(self, node_id: NodeId) -> None:
        self.queued.pop(node_id, None)
        self._opening.discard(node_id)
        dial = self._dials.pop(node_id, None)
        if dial is not None:
            self._leave(node_id, dial.endpoint)

    def _use(self, node_id: NodeId, now_s: float) -> None:
        """Connect to the current endpoint of the member's dial."""
        dial = self._dials[node_id]
        users = self._users.setdefault(dial.endpoint, [])
        users.append(node_id)
        if len(users) == 1:
            self._state.effects.append(Subscribe(dial.endpoint))
        else:
            dial.up = dial.complete = dial.proven = self._dials[users[0]].up
            self._shared_since_s[dial.endpoint] = now_s

    def _leave(self, node_id: NodeId, endpoint: str) -> None:
        """Disconnect from the endpoint, unless another member uses it."""
        users = self._users[endpoint]
        users.remove(node_id)
        if len(users) < 2:
            self._shared_since_s.pop(endpoint, None)
        if not users:
            del self._users[endpoint]
            self._state.effects.append(Unsubscribe(endpoint))
