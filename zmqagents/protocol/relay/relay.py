"""A forwarder's core: which nodes are attached, and where each message goes (SPEC.md section 12).

**Guarantee.** A message from one attached node to another is relayed once, unchanged and in order; nothing else is
relayed. Messages that can't be relayed are counted, and their sender is notified. Every node learns who is attached.
All state is bounded (``state.RelayLimits``).

**How.** The ids of sender and receiver are at fixed offsets in a header, so neither header nor payloads are decoded.
Parts after the first (for gossip: the second) are never read; the shell may pass any objects that have a length. Only
messages to the forwarder itself are decoded, by the codec, which tolerates hostile input. So is gossip, in a forwarder
that repeats the nodes' records to newcomers (``records.py``).

**Liveness.** Only the shell can find out whether a node is still connected, by sending to it. So each node is sent
a periodic keep-alive, and all nodes are probed when any connection has ended. A node whose program is busy stays
attached, even if its libzmq has to replace a lost connection (``reconnections.py``).

**Rejected.** Forwarders that know of each other: instead, a node attaches to several. Then losing one costs nothing,
no message can loop, and there is no second membership to maintain. Timeouts for silent nodes: a node that holds the GIL
for a minute would be detached although its libzmq answers.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection, Iterable
from typing import Any

from zmqagents.errors import RemoteProtocolError, WireCode
from zmqagents.protocol.relay.reconnections import Reconnections
from zmqagents.protocol.relay.records import RecordCache
from zmqagents.protocol.relay.rosters import AttachedNode, RosterPublisher
from zmqagents.protocol.relay.state import (
    Attached,
    Detached,
    Refused,
    RelayCounters,
    RelayEvent,
    RelayLimits,
    RuleViolated,
)
from zmqagents.protocol.relay.subscribers import Listeners
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.codec import GOSSIP_PREFIX, MAX_HEADER_BYTES, decode_envelope
from zmqagents.protocol.wire.ids import ANYONE, NodeId

ERROR_INTERVAL_S = 1.0
"""The shortest interval between two errors to a sender that is not attached."""

_MAX_NOTIFIED = 1_024
_MAX_EVENTS = 1_024
_GOSSIP_PARTS = 3

# The header of every envelope: an array of 8 to 15, layout 1, bin 16 (source), bin 16 (destination).
_ARRAYS = range(0x98, 0xA0)
_LAYOUT = b"\x01\xc4\x10"
_BIN_16 = b"\xc4\x10"
_ROUTED_BYTES = 38
_GOSSIP_HEADER_BYTES = 20

# The body of gossip: an array of at most 15, its kind in one byte, bin 16 (source).
_BODIES = range(0x90, 0xA0)
_KINDS = range(0x80)

_BYE_LEAVES = 0


class Relay:
    """The state of one forwarder. After any input, send what ``take`` returns, and call ``tick`` at ``wake_s``."""

    def __init__(
        self,
        forwarder_id: NodeId,
        cluster: str,
        limits: RelayLimits | None = None,
        *,
        now_s: float = 0.0,
    ) -> None:
        self.forwarder_id = forwarder_id
        self.cluster = cluster
        self.limits = limits or RelayLimits()
        self.counters = RelayCounters()
        self.draining = False
        self.wake_s = math.inf
        self._now_s = now_s
        self._nodes: dict[NodeId, AttachedNode] = {}
        self._rosters = RosterPublisher(forwarder_id, self._nodes)
        self._sends = self._rosters.sends
        self._returns = Reconnections()
        self._listeners = Listeners(max_each=self.limits.max_listened, max_total=self.limits.max_listened_in_all)
        self._records = RecordCache(max_bytes=self.limits.max_record_bytes)
        self._events: deque[RelayEvent] = deque(maxlen=_MAX_EVENTS)
        self._notified: dict[NodeId, float] = {}  # when each sender was last notified that it is not attached
        self._on_control: dict[type[Any], Callable[[NodeId, Any], None]] = {
            f.Attach: self._attach,
            f.Listen: self._listen,
            f.Ping: self._ping,
            f.Bye: self._bye,
        }

    @property
    def attached(self) -> Collection[NodeId]:
        """The attached nodes; a view."""
        return self._nodes.keys()

    @property
    def listened(self) -> int:
        """Number of gossip subscriptions: pairs of listener and publisher."""
        return len(self._listeners)

    # -- inputs ------------------------------------------------------------------------------------------------

    def receive(self, sender: NodeId, parts: list[Any], now_s: float) -> None:
        """Handle a message from the connection of ``sender``. Part 1 must be bytes, and so must part 2 of gossip."""
        self._now_s = now_s
        head = parts[0] if parts else b""
        if sender not in self._nodes:
            self._from_outside(sender, parts)
        elif head == GOSSIP_PREFIX:
            self._gossip(sender, parts)
        elif len(head) < _ROUTED_BYTES or head[0] not in _ARRAYS or head[1:4] != _LAYOUT or head[20:22] != _BIN_16:
            self._reject(sender, "a message that is neither an envelope nor gossip")
        elif len(head) > MAX_HEADER_BYTES:
            size = f"{len(head):,} bytes, over {MAX_HEADER_BYTES:,}"
            self._reject(sender, f"a header of {size}: large payloads belong in separate parts")
        elif head[4:20] != sender:
            self._reject(sender, "an envelope that names another source")
        else:
            self._route(sender, head[22:38], parts)

    def unreachable(self, node_id: NodeId, now_s: float) -> None:
        """Detach a node that has no connection any more, and watch for its return."""
        self._now_s = now_s
        self._returns.failed(node_id)
        if node_id in self._nodes:
            self._detach(node_id, "its connection has ended")
            if not self.draining and len(self._returns) < self.limits.max_nodes:
                self._returns.lost(node_id, now_s)
                self._wake()

    def unsent(self, node_id: NodeId) -> None:
        """Record that the last message to the node found no connection. ``unreachable`` may follow."""
        self._returns.failed(node_id)

    def overflowed(self, node_id: NodeId, now_s: float) -> None:
        """Schedule the whole roster for a node that has lost a message because it reads too slowly."""
        self._now_s = now_s
        node = self._nodes.get(node_id)
        if node is not None:
            node.stale = True

    def disconnected(self, now_s: float) -> None:
        """Probe all nodes to find out whose connection has ended."""
        self._now_s = now_s
        self._rosters.probe(now_s)
        self._wake()

    def drain(self, now_s: float) -> None:
        """Admit no more nodes, and make the attached ones use other paths; keep relaying. Idempotent."""
        self._now_s = now_s
        if self.draining:
            return
        self.draining = self._rosters.silent = True
        final_frames: list[f.Frame] = [
            f.Roster(token=0, whole=True, last=True, attached=[], gone=[]),
            f.Bye(_BYE_LEAVES, "this forwarder is shutting down"),
        ]
        self._rosters.broadcast(final_frames, now_s)

    def tick(self, now_s: float) -> None:
        """Run the timers that are due. Safe to call early or twice."""
        self._now_s = now_s
        back, away = self._returns.tick(now_s)
        for node_id in back:
            if len(self._nodes) < self.limits.max_nodes and not self.draining:
                self._admit(node_id)
                self._rosters.send_roster(node_id, 0, now_s)  # ahead of relayed messages
        self._rosters.send_probes(away)
        self._rosters.tick(now_s)
        self._wake()

    # -- outputs -----------------------------------------------------------------------------------------------

    def take(self) -> list[tuple[NodeId, list[Any]]]:
        """Remove and return the messages to send, in order, each with its receiver."""
        sends = self._sends
        self._sends = self._rosters.sends = []
        return sends

    def take_events(self) -> list[RelayEvent]:
        """Remove and return the events since the last call; only the latest 1,024 if there were more."""
        events = list(self._events)
        self._events.clear()
        return events

    # -- relaying ----------------------------------------------------------------------------------------------

    def _route(self, sender: NodeId, destination: NodeId, parts: list[Any]) -> None:
        target = self._nodes.get(destination)
        if destination in (self.forwarder_id, ANYONE):
            self._to_us(sender, parts)
        elif destination == sender:
            self._reject(sender, "an envelope to its own sender")
        elif target is None:
            self._miss(sender, destination)
        elif self._forward(destination, target, parts):
            self.counters.envelopes += 1

    def _gossip(self, sender: NodeId, parts: list[Any]) -> None:
        body = parts[1] if 1 < len(parts) <= _GOSSIP_PARTS else b""
        if (
            not _GOSSIP_HEADER_BYTES <= len(body) <= MAX_HEADER_BYTES
            or body[0] not in _BODIES
            or body[1] not in _KINDS
            or body[2:4] != _BIN_16
            or body[4:20] != sender
        ):
            self._reject(sender, "gossip that is not its own")
            return
        for listener in self._listeners.of(sender):
            target = self._nodes.get(listener)
            if target is not None and self._forward(listener, target, parts):
                self.counters.gossip += 1
        if self.limits.max_record_bytes:
            self._remember(sender, parts)

    def _remember(self, sender: NodeId, parts: list[Any]) -> None:
        is_first = sender not in self._records.nodes
        try:
            self._records.learn(sender, parts)
        except RemoteProtocolError as error:
            self._events.append(RuleViolated(sender, f"its record is not kept for newcomers: {error}"))
        # It may block before it sends HELLO to those that have just attached.
        if is_first and sender in self._records.nodes:
            for receiver, node in self._nodes.items():
                if node.reads_gossip:
                    self._repeat_records([sender], receiver)

    def _repeat_records(self, authors: Iterable[NodeId], receiver: NodeId) -> None:
        for author in authors:
            if author != receiver and author in self._records.nodes:
                self._forward(receiver, self._nodes[receiver], self._records.gossip_of(author))

    def _forward(self, destination: NodeId, target: AttachedNode, parts: list[Any]) -> bool:
        if len(self._sends) >= self.limits.max_sends:
            self.counters.dropped["overloaded"] += 1
            return False
        self._sends.append((destination, parts))
        target.sent_s = self._now_s
        self.counters.relayed_bytes += len(parts[0]) if len(parts) == 1 else sum(map(len, parts))
        return True

    def _miss(self, sender: NodeId, destination: NodeId) -> None:
        self.counters.dropped["not attached"] += 1
        self._rosters.missed(sender, destination, self._now_s)
        self._wake()

    # -- messages to the forwarder itself ----------------------------------------------------------------------

    def _from_outside(self, sender: NodeId, parts: list[Any]) -> None:
        """Handle a message from a node that is not attached: it may only attach."""
        try:
            envelope = decode_envelope(parts[:1], max_payload_bytes=0)
        except RemoteProtocolError:
            envelope = None
        if envelope is not None and isinstance(envelope.frames[0], f.Attach):
            if envelope.source == sender and envelope.destination in (ANYONE, self.forwarder_id):
                self._handle_controls(sender, envelope.frames)
                return
        elif envelope is not None and isinstance(envelope.frames[0], f.Bye):
            self._returns.forget(sender)
            return
        self._reject(sender, "a message of a node that has not attached")
        if self._notified.get(sender, -math.inf) <= self._now_s - ERROR_INTERVAL_S:
            self._notified.pop(sender, None)  # keeps the oldest first
            if len(self._notified) >= _MAX_NOTIFIED:
                del self._notified[next(iter(self._notified))]
            self._notified[sender] = self._now_s
            text = "this forwarder doesn't know the process, which reattaches by itself if this is its broker_url"
            self._send_control(sender, [f.Bye(WireCode.ILLEGAL_NOW, text)])

    def _to_us(self, sender: NodeId, parts: list[Any]) -> None:
        try:
            frames = decode_envelope(parts[:1], max_payload_bytes=0).frames
        except RemoteProtocolError as error:
            self._reject(sender, str(error))
        else:
            self._handle_controls(sender, frames)

    def _handle_controls(self, sender: NodeId, frames: list[f.Frame]) -> None:
        for frame in frames:
            if type(frame) in self._on_control:
                self._on_control[type(frame)](sender, frame)
            else:
                self._reject(sender, f"{type(frame).__name__} to a forwarder")
            if sender not in self._nodes:  # refused, or it has left
                return

    def _attach(self, sender: NodeId, frame: f.Attach) -> None:
        if self.draining:
            self._send_control(sender, [f.Bye(_BYE_LEAVES, "this forwarder is shutting down")])
        elif frame.cluster != self.cluster:
            text = f"this forwarder serves cluster {self.cluster!r}, not {frame.cluster!r:.80}"
            self._refuse(sender, WireCode.WRONG_CLUSTER, text)
        elif mismatch := f.mismatch(f.VERSIONS, (frame.lowest, frame.highest)):
            self._refuse(sender, WireCode.VERSION_MISMATCH, mismatch)
        elif sender not in self._nodes and len(self._nodes) >= self.limits.max_nodes:
            text = f"this forwarder has reached its limit of {len(self._nodes):,} attached nodes (--max-peers)"
            self._refuse(sender, WireCode.FULL, text)
        else:
            self._admit(sender)
            self._rosters.send_roster(sender, frame.token, self._now_s)

    def _admit(self, sender: NodeId) -> None:
        if sender in self._nodes:
            return
        self._returns.forget(sender)
        self._nodes[sender] = AttachedNode(self._now_s)
        self._rosters.node_attached(sender, self._now_s)
        self._wake()
        self._notified.pop(sender, None)
        self.counters.attached += 1
        self._events.append(Attached(sender))

    def _refuse(self, sender: NodeId, code: WireCode, text: str) -> None:
        self.counters.refused[code.name] += 1
        self._events.append(Refused(sender, code, text))
        self._returns.forget(sender)
        self._detach(sender, text)
        self._send_control(sender, [f.Bye(code, text)])

    def _detach(self, node_id: NodeId, reason: str) -> None:
        if self._nodes.pop(node_id, None) is None:
            return
        self._rosters.node_detached(node_id, self._now_s)
        self._wake()
        self._listeners.forget(node_id)
        self._records.forget(node_id)
        self._events.append(Detached(node_id, reason))

    def _listen(self, sender: NodeId, frame: f.Listen) -> None:
        if frame.whole:
            excess = self._listeners.replace(sender, frame.nodes)
        else:
            self._listeners.drop(sender, frame.dropped)
            excess = self._listeners.add(sender, frame.nodes)
        self._nodes[sender].reads_gossip = True
        if frame.whole:  # it follows each ATTACH
            self._repeat_records(self._records.nodes, sender)
        else:  # these records may have changed since then, and their authors may be blocked by now
            self._repeat_records(dict.fromkeys(frame.nodes), sender)
        if excess:
            self.counters.dropped["listens"] += excess
            self._events.append(
                RuleViolated(sender, f"its gossip subscriptions exceed the forwarder's capacity by {excess:,}")
            )

    def _ping(self, sender: NodeId, frame: f.Ping) -> None:
        self._send_control(sender, [f.Pong(frame.token)])

    def _bye(self, sender: NodeId, frame: f.Bye) -> None:
        self._detach(sender, f"it said BYE {frame.code}: {frame.text:.200}" if frame.code else "it left")

    def _reject(self, sender: NodeId, text: str) -> None:
        self.counters.invalid_messages += 1
        self._events.append(RuleViolated(sender, text))

    def _send_control(self, node_id: NodeId, frames: list[f.Frame]) -> None:
        if len(self._sends) < self.limits.max_sends or node_id in self._nodes:
            self._rosters.send_to(node_id, frames, self._now_s)

    def _wake(self) -> None:
        self.wake_s = min(self._rosters.wake_s, self._returns.wake_s)
