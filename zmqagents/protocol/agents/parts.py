"""Streamed responses, at both ends of a call (SPEC.md section 8.8).

A slow reader has to slow the handler, not the link, which carries other messages. So each stream has its own credit,
which the caller renews as its program reads. Credit is counted in bytes, not parts: one number then bounds both the
memory of a process that reads nothing, and how far ahead a handler can get that sends single words.
Rejected: events, whose window covers a whole process; a call per part, which costs a round trip.
"""

from __future__ import annotations

from zmqagents.errors import RemoteProtocolError, WireCode
from zmqagents.protocol.effects import PartReceived, PartsRequested
from zmqagents.protocol.link.calls import PartsOut, ReceivedParts
from zmqagents.protocol.link.peer import Peer
from zmqagents.protocol.link.windows import weight_bytes
from zmqagents.protocol.state import NodeState
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.ids import CallId, NodeId

# About 100 one-word parts, or a second of a model's output. Half as much halves the throughput.
AHEAD_BYTES = 32 << 10


class Parts:
    """Sends and receives the parts of responses, and tracks their credit."""

    def __init__(self, state: NodeState) -> None:
        self._state = state

    # -- at the caller -----------------------------------------------------------------------------------------

    def ask(self, peer: Peer, call_id: CallId) -> None:
        """Request a streamed response to a call that is about to be sent."""
        self._state.pending.calls[call_id].parts = ReceivedParts(AHEAD_BYTES)
        peer.link.send(f.Credit(call_id, AHEAD_BYTES))

    def received(self, peer: Peer, _number: int, frame: f.AnswerPart) -> None:
        """Handle an incoming part. Raises RemoteProtocolError if the peer exceeds its credit."""
        self.count(peer, frame, weight_bytes(frame))
        if not (peer.reassembler.held and peer.reassembler.holds(0, frame)):
            self.deliver(peer, frame)

    def count(self, peer: Peer, frame: f.AnswerPart, weight: int) -> None:
        """Charge an incoming part, or an announced large one, to the credit. Raises as ``received``."""
        parts = self._reader_of(peer, frame)
        if parts is None:
            return
        if parts.received_bytes >= parts.granted_bytes:
            text = f"a response part of call {frame.call_id} beyond its credit of {parts.granted_bytes:,} bytes"
            raise RemoteProtocolError(WireCode.TOO_LARGE, text)
        parts.received_bytes += weight

    def _reader_of(self, peer: Peer, frame: f.AnswerPart) -> ReceivedParts | None:
        pending = self._state.pending.calls.get(frame.call_id)
        return None if pending is None or pending.peer != peer.node_id else pending.parts

    def deliver(self, peer: Peer, frame: f.AnswerPart) -> None:
        """Pass a whole part to the application, unless its call has ended."""
        if self._reader_of(peer, frame) is not None:
            token = self._state.pending.calls[frame.call_id].token
            self._state.effects.append(PartReceived(token, frame))

    def read(self, frame: f.AnswerPart) -> bool:
        """Record that the program has consumed this part. Returns whether a new credit awaits transmission."""
        pending = self._state.pending.calls.get(frame.call_id)
        if pending is None or pending.parts is None:  # all parts have arrived
            return False
        parts = pending.parts
        parts.read_bytes += weight_bytes(frame)
        if parts.read_bytes + AHEAD_BYTES // 2 < parts.granted_bytes:
            return False
        parts.granted_bytes = parts.read_bytes + AHEAD_BYTES
        peer = self._state.peer(pending.peer)
        peer.link.send(f.Credit(frame.call_id, parts.granted_bytes))
        self._state.dirty[peer.node_id] = None
        return True

    # -- at the agent's node -----------------------------------------------------------------------------------

    def asked(self, peer: Peer, call_id: CallId) -> None:
        """Mark a call's response as streamed if its CREDIT came before it."""
        credit, peer.credit = peer.credit, None
        if credit is not None and credit.call_id == call_id:
            self._state.served.calls[peer.node_id, call_id].parts = PartsOut(credit.weight_bytes)

    def credited(self, peer: Peer, _number: int, frame: f.Credit) -> None:
        """Handle a CREDIT: for a call that follows, one that is being served, or one that has ended."""
        serving = self._state.served.calls.get((peer.node_id, frame.call_id))
        if serving is None:
            peer.credit = frame
        elif serving.parts is not None:
            serving.parts.credit_bytes = max(serving.parts.credit_bytes, frame.weight_bytes)
            self._state.effects.append(PartsRequested(serving.token))

    def are_wanted(self, node_id: NodeId, call_id: CallId) -> bool:
        """Return whether the caller has requested a streamed response, and still waits for it."""
        serving = self._state.served.calls.get((node_id, call_id))
        return serving is not None and serving.parts is not None

    def has_credit(self, node_id: NodeId, call_id: CallId) -> bool:
        """Return whether the caller has credit for another part."""
        serving = self._state.served.calls.get((node_id, call_id))
        parts = None if serving is None else serving.parts
        return parts is not None and parts.sent_bytes < parts.credit_bytes

    def has_capacity(self, node_id: NodeId) -> bool:
        """Return whether a part would be sent at once, and leave capacity on the link for calls and events."""
        peer = self._state.peers.get(node_id)
        return peer is None or peer.link.is_half_empty()

    def send(self, node_id: NodeId, frame: f.AnswerPart) -> None:
        """Send a part of a response, if the caller still waits for it. Requires ``has_credit``."""
        serving = self._state.served.calls.get((node_id, frame.call_id))
        if serving is None or serving.parts is None:
            return
        weight = weight_bytes(frame)
        serving.parts.sent_bytes += weight
        self._state.peer(node_id).link.send(frame, weight)
        self._state.dirty[node_id] = None
