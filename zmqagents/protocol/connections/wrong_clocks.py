"""Takes the forwarded path from a member whose seals are all stale (SPEC.md section 12.7).

Such a member stays on the forwarder's roster, and all that it sends is dropped. So it would look busy for ever, and
keep its share of the agents. Without the path, the failure detector treats it like any member that can't be reached:
others vouch for it if they have a direct connection, and otherwise it is dead.

A forwarder gains nothing by playing old recordings, since it can report any member as gone.
"""

from __future__ import annotations

from msgspec import Struct

from zmqagents.protocol.connections.forwarders import Attachments
from zmqagents.protocol.link.peer import Peer
from zmqagents.protocol.liveness.evidence import SILENT_AFTER_S
from zmqagents.protocol.state import NodeState
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.ids import NodeId

PING_EVERY_S = 1.0


class _Stale(Struct):
    """A member of which nothing has been accepted since a stale seal."""

    since_s: float
    ping_at_s: float


class WrongClocks:
    """The members whose seals this node refuses for their age."""

    def __init__(self, state: NodeState, attachments: Attachments) -> None:
        self._state = state
        self._attachments = attachments
        self._stale: dict[NodeId, _Stale] = {}

    def seal_was_stale(self, node_id: NodeId, now_s: float) -> None:
        """Handle a stale seal. Nothing waits for the record of a node that is no member, but it still gets HELLO."""
        if node_id in self._state.membership:
            self._stale.setdefault(node_id, _Stale(since_s=now_s, ping_at_s=now_s))
        elif node_id in self._state.peers:
            self._state.peers[node_id].has_wrong_clock = True

    def tick(self, now_s: float) -> None:
        """Take the path from members that have been stale for long, and give it back to those that are heard."""
        state = self._state
        for node_id, stale in list(self._stale.items()):
            if node_id not in state.membership or node_id == state.node_id:
                del self._stale[node_id]
                continue
            peer = state.peer(node_id)
            if peer.heard_s >= stale.since_s or peer.has_direct_path:
                del self._stale[node_id]
                self._set_cut(peer, now_s, is_cut=False)
                continue
            self._ping(peer, stale, now_s)
            if now_s - stale.since_s >= SILENT_AFTER_S:
                self._set_cut(peer, now_s, is_cut=True)

    def _ping(self, peer: Peer, stale: _Stale, now_s: float) -> None:
        """Ask for a fresh seal. If it is our clock that is wrong, this shows it to a peer that doesn't listen to us."""
        path = self._state.forwarder_of(peer.node_id)
        if path is not None and stale.ping_at_s <= now_s:
            stale.ping_at_s = now_s + PING_EVERY_S
            self._state.send_on_link(path, peer, f.Ping(0, 0))

    def _set_cut(self, peer: Peer, now_s: float, *, is_cut: bool) -> None:
        if peer.is_cut_by_clock != is_cut:
            peer.is_cut_by_clock = is_cut
            self._attachments.choose_path(peer, now_s, reported_gone=True)
