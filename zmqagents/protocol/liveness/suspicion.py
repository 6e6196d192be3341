"""Suspicion: asks other members whether one that is out of reach from here is dead (SPEC.md section 6.4).

This is SWIM's indirect probe (Das, Gupta, Motivala 2002). If no helper is connected with the suspect, it is marked
dead, which it can refute. If one is, the fault lies between the two of us: the suspect stays a member that is
unreachable from here, and its link is reset, so that no call waits for a connection that may never come.

Guarantees: within PROBE_WAIT_S of a round of probes, plus a handshake, the suspect is vouched for or marked dead; each
suspicion resets a link once. Rejected: SWIM's wait between suspicion and death, because the evidence here is a lost
connection, not a lost datagram, and a death can be refuted anyway. Rejected: responding to probes from gossip; only a
node that is currently connected to a member vouches for it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from msgspec import Struct, field

from zmqagents.protocol.link.peer import Peer
from zmqagents.protocol.state import NodeState
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.ids import NodeId, scattered

HELPERS = 3  # SWIM's k: that three nodes all fail to reach a live one is rare, and probes stay few
PROBE_WAIT_S = 0.4  # for a response: the helper takes up to RESPOND_WITHIN_S, the rest is a round trip on a LAN
RESPOND_WITHIN_S = 0.3
POLL_S = 0.05  # how often pending probes are checked
QUICK_ROUNDS = 3  # a helper that has not noticed a death yet vouches for the dead member, so ask again soon
QUICK_S = 0.2
SLOW_S = 1.0  # then the wait doubles
MAX_DOUBLINGS = 3
MAX_PENDING_PROBES = 256  # further probes get an immediate response, from the evidence at hand
HELPER_HEARD_S = 3.0  # three heartbeats: a helper that was heard so recently is likely to respond
_NO_TIME_S = float("inf")


class Evidence(Protocol):
    """What the connections of this node show."""

    def is_out_of_reach(self, node_id: NodeId, now_s: float) -> bool:
        """Return whether no connection leads to the member."""

    def reaches(self, node_id: NodeId, now_s: float) -> bool | None:
        """Return whether there is a connection with the member; None if it is being tested."""

    def has_stalled(self, now_s: float) -> bool:
        """Return whether this process was suspended, and has resumed only just now."""

    def handshake_s(self, node_id: NodeId) -> float:
        """Return how long a handshake with the member takes."""


class _Suspicion(Struct):
    """One suspected member, and the current round of probes."""

    token: int = 0
    rounds: int = 0
    unasked: set[NodeId] = field(default_factory=set)
    """Helpers of this round whose link is not up yet."""
    unanswered: set[NodeId] = field(default_factory=set)
    """Helpers of this round that have not responded."""
    ends_s: float = _NO_TIME_S
    """When the round times out."""
    again_s: float = _NO_TIME_S
    """When the next round starts, if none is in progress."""
    is_vouched_for: bool = False


class _PendingProbe(Struct, frozen=True):
    """A received probe whose response waits for a connection test."""

    asker: NodeId
    token: int
    node_id: NodeId
    until_s: float


class Suspicions:
    """The suspicions of one node, and its responses to the probes of others."""

    def __init__(
        self,
        state: NodeState,
        evidence: Evidence,
        reach: Callable[[Peer, tuple[str, ...], float], None],
        declare_dead: Callable[[NodeId, float], None],
    ) -> None:
        """Store the callbacks: ``reach`` dials a peer, and ``declare_dead`` marks a member dead."""
        self._state = state
        self._evidence = evidence
        self._reach = reach
        self._declare_dead = declare_dead
        self._suspects: dict[NodeId, _Suspicion] = {}
        self._questions: list[_PendingProbe] = []
        self._token = int.from_bytes(state.node_id[-2:], "big")  # so that not every node asks the same three

    def __contains__(self, node_id: object) -> bool:
        return node_id in self._suspects

    # -- suspecting --------------------------------------------------------------------------------------------

    def accuse(self, node_id: NodeId, now_s: float) -> None:
        """Suspect the member, and ask others."""
        if node_id not in self._suspects:
            suspicion = self._suspects[node_id] = _Suspicion()
            self._start_round(node_id, suspicion, now_s)

    def forget(self, node_id: NodeId) -> None:
        """End the suspicion: the node is gone, or within reach again."""
        self._suspects.pop(node_id, None)
        peer = self._state.peers.get(node_id)
        if peer is not None:
            peer.unreachable = False

    def answered(self, peer: Peer, frame: f.Probed, now_s: float) -> None:
        """Handle a PROBED."""
        suspicion = self._suspects.get(frame.node)
        if suspicion is None or frame.token != suspicion.token or peer.node_id not in suspicion.unanswered:
            return
        if self._evidence.has_stalled(now_s):
            return
        if frame.connected:
            self._vouched_for(frame.node, suspicion, now_s)
            return
        suspicion.unanswered.discard(peer.node_id)
        if not suspicion.unanswered:
            self._declare_dead(frame.node, now_s)

    def tick(self, now_s: float) -> None:
        """Send the probes and responses that are due, and end rounds that have timed out."""
        for node_id, suspicion in list(self._suspects.items()):
            if self._state.membership.get(node_id) is None or not self._evidence.is_out_of_reach(node_id, now_s):
                self.forget(node_id)
            elif suspicion.ends_s <= now_s:
                self._declare_dead(node_id, now_s)
            elif suspicion.again_s <= now_s:
                self._start_round(node_id, suspicion, now_s)
            else:
                self._send(node_id, suspicion)
        for suspicion in self._suspects.values():
            due_s = min(suspicion.ends_s, suspicion.again_s)
            self._state.wake_by(min(due_s, now_s + POLL_S) if suspicion.unasked else due_s)
        self._respond_to_pending(now_s)

    def _start_round(self, node_id: NodeId, suspicion: _Suspicion, now_s: float) -> None:
        """Start a round of probes."""
        self._token += 1
        suspicion.token = self._token
        suspicion.rounds += 1
        helpers = self.helpers(node_id, now_s)
        if not helpers:
            self._declare_dead(node_id, now_s)
            return
        suspicion.unanswered = {helper.node_id for helper in helpers}
        suspicion.unasked = set(suspicion.unanswered)
        # The nearest helper sets the time, or one distant member would delay every failover on a LAN.
        nearest_s = min(self._evidence.handshake_s(helper.node_id) for helper in helpers)
        suspicion.ends_s = now_s + self._state.limits.stretch * PROBE_WAIT_S + nearest_s
        suspicion.again_s = _NO_TIME_S
        for helper in helpers:
            record = self._state.membership.get(helper.node_id)
            if record is not None:
                self._reach(helper, record.endpoints, now_s)
        self._send(node_id, suspicion)
        self._state.wake_by(now_s + POLL_S if suspicion.unasked else suspicion.ends_s)

    def _send(self, node_id: NodeId, suspicion: _Suspicion) -> None:
        for helper_id in sorted(suspicion.unasked):
            peer = self._state.peers.get(helper_id)
            if peer is not None and peer.link.up and peer.path is not None:
                suspicion.unasked.discard(helper_id)
                self._state.control(peer, f.Probe(suspicion.token, node_id))

    def helpers(self, suspect: NodeId, now_s: float) -> list[Peer]:
        """Return the members to ask: connected and recently heard ones first, others in each round."""
        state = self._state
        eligible = [
            peer
            for node_id, peer in sorted(state.peers.items(), key=lambda item: scattered(item[0]))
            if node_id != suspect
            and node_id not in self._suspects
            and state.membership.get(node_id) is not None
            and not state.membership.is_quiet(node_id)
            and (peer.path is not None or self._evidence.reaches(node_id, now_s))
        ]
        if not eligible:
            return []
        turn = self._token * HELPERS % len(eligible)
        rotated = eligible[turn:] + eligible[:turn]
        rotated.sort(key=lambda peer: (not peer.link.up or peer.path is None, now_s - peer.heard_s >= HELPER_HEARD_S))
        if suspect not in state.peers or not state.peers[suspect].heard_s:
            # A newcomer behind NAT on a slow link may still be connected only with the member that has announced it.
            rotated.sort(key=lambda peer: peer.node_id != state.introducers.get(suspect))
        return rotated[:HELPERS]

    def _vouched_for(self, node_id: NodeId, suspicion: _Suspicion, now_s: float) -> None:
        """Mark a member unreachable that a helper is connected with, and ask again later: it may just have died."""
        suspicion.unanswered.clear()
        suspicion.unasked.clear()
        doublings = min(suspicion.rounds - QUICK_ROUNDS - 1, MAX_DOUBLINGS)
        wait_s = QUICK_S if doublings < 0 else SLOW_S * 2.0**doublings
        suspicion.ends_s, suspicion.again_s = _NO_TIME_S, now_s + wait_s
        self._state.wake_by(suspicion.again_s)
        if suspicion.is_vouched_for:
            return
        suspicion.is_vouched_for = True
        peer = self._state.peer(node_id)
        peer.unreachable = True
        self._state.reset_link(peer)

    # -- responding --------------------------------------------------------------------------------------------

    def asked(self, peer: Peer, frame: f.Probe, now_s: float) -> None:
        """Respond to a PROBE, at once or, if the connection has to be tested, within RESPOND_WITHIN_S."""
        connected = self._is_connected(frame.node, now_s)
        if connected is None and len(self._questions) < MAX_PENDING_PROBES:
            self._questions.append(_PendingProbe(peer.node_id, frame.token, frame.node, now_s + RESPOND_WITHIN_S))
            self._state.wake_by(now_s + POLL_S)
        else:
            self._state.control(peer, f.Probed(frame.token, frame.node, bool(connected)))

    def _is_connected(self, node_id: NodeId, now_s: float) -> bool | None:
        state = self._state
        if node_id == state.node_id:
            return True
        record = state.membership.get(node_id)
        if record is None:
            return False
        connected = self._evidence.reaches(node_id, now_s)
        if connected is None:
            self._reach(state.peer(node_id), record.endpoints, now_s)
        return connected

    def _respond_to_pending(self, now_s: float) -> None:
        waiting: list[_PendingProbe] = []
        for probe in self._questions:
            connected = self._is_connected(probe.node_id, now_s)
            if connected is None and probe.until_s > now_s:
                waiting.append(probe)
                continue
            peer = self._state.peers.get(probe.asker)
            if peer is not None:
                self._state.control(peer, f.Probed(probe.token, probe.node_id, bool(connected)))
        self._questions = waiting
        if waiting:
            self._state.wake_by(now_s + POLL_S)
