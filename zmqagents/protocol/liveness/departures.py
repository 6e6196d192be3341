"""Keeps the link of a peer that has left until its last messages have arrived (SPEC.md section 6.4).

Gossip may overtake the peer's last messages: responses, and the BYE that acknowledges which calls it has received. So
the peer is no longer a member and is sent nothing new, but its link stays until the BYE is read or the connection is
refused, for BYE_TIMEOUT_S at most.
"""

from __future__ import annotations

from collections.abc import Callable

from zmqagents.protocol.link.peer import Peer
from zmqagents.protocol.state import NodeState
from zmqagents.protocol.wire.ids import NodeId

BYE_TIMEOUT_S = 2.0  # messages in transit take milliseconds; the rest allows for a busy program


class Departures:
    """The links of peers that have left. ``forget`` drops everything about a node."""

    def __init__(self, state: NodeState, forget: Callable[[NodeId], None]) -> None:
        self._state = state
        self._forget = forget
        self._until_s: dict[NodeId, float] = {}

    def left(self, node_id: NodeId, now_s: float) -> None:
        """Drop a node that gossip says has left: now, or once its BYE has arrived."""
        peer = self._state.peers.get(node_id)
        if peer is None or not peer.link.up or not self._awaits(peer):
            self._forget(node_id)
            return
        self._until_s[node_id] = now_s + BYE_TIMEOUT_S
        self._state.wake_by(now_s + BYE_TIMEOUT_S)

    def _awaits(self, peer: Peer) -> bool:
        """Return whether anything of ours is unanswered, unfinished or unacknowledged there."""
        return bool(self._state.pending.unanswered(peer.node_id) or peer.outbox or not peer.link.is_quiet())

    def tick(self, now_s: float) -> None:
        """Drop the peers whose BYE has not arrived in time."""
        for node_id, until_s in list(self._until_s.items()):
            if node_id not in self._state.peers or self._state.membership.get(node_id) is not None:
                del self._until_s[node_id]
            elif until_s <= now_s:
                del self._until_s[node_id]
                self._forget(node_id)
            else:
                self._state.wake_by(until_s)
