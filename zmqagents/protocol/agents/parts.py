"""Answers in parts, at both ends of a call (SPEC.md section 8.8).

A slow reader has to slow the handler, and not the link, on which other messages follow. So parts need a credit of their
own, which the caller renews as its program reads. It counts what parts weigh, not how many there are: one number then
bounds both the memory of a process that reads nothing, and how far a handler that sends single words is ahead.
Rejected: events, which only bound what is unhandled of a whole process; a call for each part, which costs a round trip.
"""

from __future__ import annotations

from zmqagents.errors import RemoteProtocolError, WireCode
from zmqagents.protocol.effects import PartCame, PartsWanted
from zmqagents.protocol.link.calls import PartsIn, PartsOut
from zmqagents.protocol.link.peer import Peer
from zmqagents.protocol.link.windows import weight_bytes
from zmqagents.protocol.state import NodeState
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.ids import CallId, NodeId

AHEAD_BYTES = (
    32 << 10
)  # some 100 parts of a word each: a second of what a model writes; half of it costs half of the parts/s


class Parts:
    """Sends and receives the parts of answers, and keeps their credits."""

    def __init__(self, state: NodeState) -> None:
        self._state = state

    # -- at the caller -----------------------------------------------------------------------------------------

    def ask(self, peer: Peer, call_id: CallId) -> None:
        """A call whose answer is wanted in parts is about to be sent."""
        self._state.pending.calls[call_id].parts = PartsIn(AHEAD_BYTES)
        peer.link.send(f.Credit(call_id, AHEAD_BYTES))

    def came(self, peer: Peer, _number: int, frame: f.AnswerPart) -> None:
        """A part came. Raises RemoteProtocolError if the peer ignores its credit."""
        self.count(peer, frame, weight_bytes(frame))
        if not (peer.joiner.held and peer.joiner.holds(0, frame)):
            self.deliver(peer, frame)

    def count(self, peer: Peer, frame: f.AnswerPart, weight: int) -> None:
        """A part came, or a large one has been announced. Raises as ``came``."""
        parts = self._reader_of(peer, frame)
        if parts is None:
            return
        if parts.came_bytes >= parts.granted_bytes:
            text = f"a response part of call {frame.call_id} beyond its credit of {parts.granted_bytes:,} bytes"
            raise RemoteProtocolError(WireCode.TOO_LARGE, text)
        parts.came_bytes += weight

    def _reader_of(self, peer: Peer, frame: f.AnswerPart) -> PartsIn | None:
        pending = self._state.pending.calls.get(frame.call_id)
        return None if pending is None or pending.peer != peer.node_id else pending.parts

    def deliver(self, peer: Peer, frame: f.AnswerPart) -> None:
        """Pass a whole part to the application, unless its call has ended."""
        if self._reader_of(peer, frame) is not None:
            token = self._state.pending.calls[frame.call_id].token
            self._state.effects.append(PartCame(token, frame))

    def read(self, frame: f.AnswerPart) -> bool:
        """The program has taken this part, and has room for another; whether there is something to transmit now."""
        pending = self._state.pending.calls.get(frame.call_id)
        if pending is None or pending.parts is None:  # all parts have come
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
        """A call came behind a CREDIT."""
        credit, peer.credit = peer.credit, None
        if credit is not None and credit.call_id == call_id:
            self._state.served.calls[peer.node_id, call_id].parts = PartsOut(credit.weight_bytes)

    def credited(self, peer: Peer, _number: int, frame: f.Credit) -> None:
        """A CREDIT came: for a call that follows, for one that is being served, or for one that has ended."""
        serving = self._state.served.calls.get((peer.node_id, frame.call_id))
        if serving is None:
            peer.credit = frame
        elif serving.parts is not None:
            serving.parts.credit_bytes = max(serving.parts.credit_bytes, frame.weight_bytes)
            self._state.effects.append(PartsWanted(serving.token))

    def are_wanted(self, node_id: NodeId, call_id: CallId) -> bool:
        """Whether the caller wants this answer in parts, and still waits for it."""
        serving = self._state.served.calls.get((node_id, call_id))
        return serving is not None and serving.parts is not None

    def has_credit(self, node_id: NodeId, call_id: CallId) -> bool:
        """Whether the caller takes another part now."""
        serving = self._state.served.calls.get((node_id, call_id))
        parts = None if serving is None else serving.parts
        return parts is not None and parts.sent_bytes < parts.credit_bytes

    def has_way(self, node_id: NodeId) -> bool:
        """Whether a part would leave at once, and leave room on the link for calls and events."""
        peer = self._state.peers.get(node_id)
        return peer is None or peer.link.is_half_empty()

    def send(self, node_id: NodeId, frame: f.AnswerPart) -> None:
        """Send a part of an answer, if the caller still waits for it. Requires ``has_credit``."""
        serving = self._state.served.calls.get((node_id, frame.call_id))
        if serving is None or serving.parts is None:
            return
        weight = weight_bytes(frame)
        serving.parts.sent_bytes += weight
        self._state.peer(node_id).link.send(frame, weight)
        self._state.dirty[node_id] = None
