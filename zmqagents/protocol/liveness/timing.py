"""Estimates how long a handshake with each member takes, so that a slow link gets more time (SPEC.md section 6.4).

A dial times its own first handshake. But a member behind NAT or a forwarder is never dialled, a link may turn slow
while its connections stay open, and a handshake is also slow while either program is blocked. So the member's path is
timed with PINGs too: when it is new, while it is in use, and after a late heartbeat.

The estimate falls at once, so a delay that was only passing is forgotten. It rises only after several slow round trips
in a row, in which neither event loop was blocked. So a busy worker on a LAN gets no more time than an idle one.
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
IN_USE_EVERY_S = 2.0
SAMPLES = 3  # the latest measurements, of which the shortest counts
BLOCKED_S = 0.05  # if a frame may have waited that long for an event loop, its round trip is only an upper bound
TOKENS = range(1 << 31, (1 << 32) - 4, 2)
"""The tokens of these PINGs; those of a link count up from 1. A member that was blocked adds 1 in its PONG."""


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

    def check(self, peer: Peer, now_s: float, *, is_watched: bool) -> None:
        """Send the member a PING if one is due. ``is_watched`` if messages await it, or its heartbeat is late."""
        path = peer.path
        if path != peer.timing.path:  # a laptop may have left the LAN
            peer.timing = PathTiming(path=path, handshake_s=peer.timing.handshake_s, token=peer.timing.token)
        if path is None or (peer.has_direct_path and not peer.link.up):  # its handshake is under way, or was refused
            return
        timing = peer.timing
        if timing.progress is None:
            self._begin(peer, now_s)
        is_in_use = is_watched or peer.link.progress != timing.progress
        if is_in_use and timing.is_answered:
            timing.ping_at_s = min(timing.ping_at_s, timing.pinged_s + IN_USE_EVERY_S)
            timing.wait_s = 0.0
        if now_s >= timing.ping_at_s:
            timing.token = max(timing.token + TOKENS.step, TOKENS.start)
            timing.wait_s = 2 * timing.wait_s or FIRST_WAIT_S
            timing.pinged_s, timing.ping_at_s = now_s, now_s + timing.wait_s
            timing.progress, timing.is_answered = peer.link.progress, False
            self._state.send_on_link(path, peer, f.Ping(timing.token, 0))

    def _begin(self, peer: Peer, now_s: float) -> None:
        """Start from the dials that are up. If one was quick, an idle path needs no PING."""
        timing = peer.timing
        timing.progress, timing.pinged_s = peer.link.progress, now_s
        dials = self._dials_to(peer.node_id)
        measured = [dial.handshake_s for dial in dials if dial.up and dial.handshake_s is not None]
        if measured:
            _record(timing, min(measured))

    def pong_for(self, ping: f.Ping, now_s: float) -> f.Pong:
        """Return the response to a member's PING that times the path."""
        return f.Pong(ping.token + self._was_blocked(now_s))

    def _was_blocked(self, now_s: float) -> bool:
        return self._state.loop.blocked_s(now_s) > BLOCKED_S

    def answered(self, peer: Peer, frame: f.Pong, now_s: float) -> None:
        """Handle a PONG, which may be for another PING."""
        timing = peer.timing
        if timing.is_answered or frame.token not in (timing.token, timing.token + 1):
            return
        timing.is_answered = True
        handshake_s = handshake_of(round_trip_s=now_s - timing.pinged_s)
        was_blocked = frame.token != timing.token or self._was_blocked(now_s)
        if not was_blocked or handshake_s < min(timing.samples, default=math.inf):
            _record(timing, handshake_s)


def _record(timing: PathTiming, handshake_s: float) -> None:
    timing.samples = (*timing.samples, handshake_s)[-SAMPLES:]
    timing.handshake_s = min(timing.samples)
    if handshake_s <= QUICK_HANDSHAKE_S:
        timing.ping_at_s = math.inf
