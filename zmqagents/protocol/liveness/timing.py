"""Estimates how long a handshake with each member takes, so that a slow link gets more time (SPEC.md section 6.4).

A dial times its own first handshake. But a member behind NAT or a forwarder is never dialled, and a handshake is also
slow while either program is blocked or starved. So unless the dials are quick, the member's path is timed with PINGs as
well, and the shortest measurement counts. A delay that was only passing is thus forgotten, and a frozen member on a LAN
is noticed as soon as ever.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from zmqagents.protocol.link.peer import PathTiming, Peer
from zmqagents.protocol.liveness.dial import Dial, handshake_of
from zmqagents.protocol.state import NodeState
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.ids import NodeId

QUICK_HANDSHAKE_S = 0.05  # a shorter one adds too little to be worth another PING
FIRST_WAIT_S = 1.0  # between PINGs; it doubles, so a delay is forgotten within about as long as it has lasted
_FIRST_TOKEN = 1 << 31  # those of a link count up from 1


class PathTimer:
    """Times the paths of one node. ``dials_to`` returns the state of each connection to a member."""

    def __init__(self, state: NodeState, dials_to: Callable[[NodeId], list[Dial]]) -> None:
        self._state = state
        self._dials_to = dials_to

    def handshake_s(self, node_id: NodeId) -> float:
        """Return how long a handshake with the member takes; 0 if nothing has been measured."""
        peer = self._state.peers.get(node_id)
        if peer is not None and peer.timing.handshake_s is not None:
            return peer.timing.handshake_s
        return min((dial.handshake_s for dial in self._dials_to(node_id) if dial.handshake_s is not None), default=0.0)

    def check(self, peer: Peer, now_s: float) -> None:
        """Send the member a PING if one is due. A new path is measured anew: a laptop may have left the LAN."""
        path = peer.path
        if path != peer.timing.path:
            peer.timing = PathTiming(path=path, handshake_s=peer.timing.handshake_s, token=peer.timing.token)
        timing = peer.timing
        if path is None or now_s < timing.ping_at_s:
            return
        if peer.has_direct_path and not peer.link.up:  # its handshake is under way, or was refused
            return
        for dial in self._dials_to(peer.node_id):
            if dial.up and dial.handshake_s is not None:
                _record(timing, dial.handshake_s)
        if timing.shortest_s <= QUICK_HANDSHAKE_S:
            timing.ping_at_s = math.inf
            return
        timing.token = max(timing.token + 1, _FIRST_TOKEN)
        timing.wait_s = 2 * timing.wait_s or FIRST_WAIT_S
        timing.pinged_s = now_s
        timing.ping_at_s = now_s + timing.wait_s
        self._state.send_on_link(path, peer, f.Ping(timing.token, 0))

    def answered(self, peer: Peer, frame: f.Pong, now_s: float) -> None:
        """Handle a PONG, which may be for another PING."""
        timing = peer.timing
        if timing.pinged_s is not None and frame.token == timing.token:
            _record(timing, handshake_of(round_trip_s=now_s - timing.pinged_s))


def _record(timing: PathTiming, handshake_s: float) -> None:
    timing.handshake_s = timing.shortest_s = min(timing.shortest_s, handshake_s)
