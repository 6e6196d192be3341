"""Closes one of the two data connections that most pairs of nodes have (SPEC.md section 6.4).

Two nodes that meet dial each other, since neither knows whether the other can. Each connection carries PINGs and wakes
libzmq's threads on both sides, which is much of an idle process's cost. Once a pair is idle, the node with the greater
id closes the connection that it dialled.

Guarantees: the only path is never closed, because the remaining connection has just carried a PING and its PONG.
Failure detection is no slower, because the connection to the peer's PUB stays. If either of these two fails, the peer
is redialled, at the latest when its connection rejects an envelope. Unacknowledged frames are then retransmitted, as
after any change of path.

Rejected: dialling in one direction only, which makes every pair wait for that node, and fails if only the other can
dial. Rejected: a frame to agree on closing; the PING and the order of the ids suffice.
"""

from __future__ import annotations

from msgspec import Struct

from zmqagents.protocol.connections.dialling import ConnectionManager
from zmqagents.protocol.connections.handshake import Handshaker
from zmqagents.protocol.link.peer import Peer
from zmqagents.protocol.state import NodeState
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.ids import NodeId, PathId

CALM_S = 2.0  # without a data frame: pairs with traffic keep both connections
_TOKEN = 0  # of a PING that only tests the connection


class _IdlePair(Struct):
    """An idle pair with two connections."""

    progress: tuple[int, int, int]
    """Progress of the link when it became idle."""
    since_s: float
    asked: bool = False
    """Whether a PING was sent on the peer's own connection."""


class RedundantConnections:
    """The redundant connections of one node."""

    def __init__(self, state: NodeState, handshaker: Handshaker, dialling: ConnectionManager) -> None:
        self._state = state
        self._handshaker = handshaker
        self._dialling = dialling
        self._idle: dict[NodeId, _IdlePair] = {}

    def check(self, peer: Peer, now_s: float) -> None:
        """Test whether the peer's own connection suffices; if it no longer does, dial the peer again."""
        if peer.closed_redundant:
            if not self._serves_alone(peer):
                self.redial(peer, now_s)
            return
        if not self._is_redundant(peer):
            self._idle.pop(peer.node_id, None)
            return
        idle = self._idle.get(peer.node_id)
        progress = peer.link.progress
        if idle is None or idle.progress != progress:
            self._idle[peer.node_id] = _IdlePair(progress, now_s)
        elif now_s - idle.since_s >= CALM_S:
            idle.since_s, idle.asked = now_s, True  # repeated after CALM_S if no PONG arrives
            self._state.send_on_link(peer.node_id, peer, f.Ping(_TOKEN, 0))

    def answered(self, peer: Peer, path: PathId, now_s: float) -> None:
        """Close our connection if this PONG has arrived on the peer's own."""
        idle = self._idle.get(peer.node_id)
        own = peer.dialled
        if idle is None or not idle.asked or own is None or not isinstance(path, bytes) or not self._is_redundant(peer):
            return
        del self._idle[peer.node_id]
        self._dialling.data.close(own)
        peer.closed_redundant = True
        self._handshaker.send_hello(peer, path, now_s)

    def redial(self, peer: Peer, now_s: float) -> None:
        """Dial the peer again if our connection was closed as redundant."""
        if not peer.closed_redundant:
            return
        peer.closed_redundant = False
        record = self._state.membership.get(peer.node_id)
        if record is not None:
            self._dialling.dial(peer, record.endpoints, now_s)

    def forget(self, node_id: NodeId) -> None:
        """Forget a node that is gone."""
        self._idle.pop(node_id, None)

    def _is_redundant(self, peer: Peer) -> bool:
        """Return whether our connection looks redundant, and is ours to close."""
        state = self._state
        return (
            peer.node_id < state.node_id
            and peer.dialled_up
            and peer.link.up
            and self._serves_alone(peer)
            and not peer.met_by_forwarder
            and peer.link.is_quiet()
            and not state.pending.unanswered(peer.node_id)
            and state.membership.get(peer.node_id) is not None
        )

    def _serves_alone(self, peer: Peer) -> bool:
        return peer.accepted and self._dialling.gossip.is_up(peer.node_id)
