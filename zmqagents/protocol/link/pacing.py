"""Paces a link to the speed of its path (SPEC.md section 5.2).

libzmq closes a connection on which no complete part arrives within 0.75 s of a PING, and PINGs queue behind data. On a
slow network, a large part or a long queue therefore looks like a dead peer, on every connection that shares the queue.

Guarantee: a link adds about ``queue_s`` to its path's queue, in parts that cross in a fraction of that time. Frames
keep their numbers and their order, and a transfer resumes where a lost connection has interrupted it.

How: while more than half a window is waiting, frames are encoded and cut into SEGMENTs, which the receiver acknowledges
at once. The window grows while they meet no queue, and shrinks if they do, as in LEDBAT (RFC 6817). Both ends deduct
the time for which their event loops were blocked, so a busy peer is not taken for a slow network. On a fast path the
window soon reaches ``max_bytes``, and pacing ends until the next retransmission.

A subnet is rarely slow, so its first window is large. Where that overloads the path, the connection breaks once, and
the link's later paths start with the small one. Rejected: small segments in the large window; with several senders,
more calls failed.

Limits:

- A new connection sends 128 KiB at once within a subnet, and 4 KiB through a router, tunnel or forwarder. The rest
  needs round trips, which a blocked event loop delays.
- Messages for other agents can overtake a message of over 64 KiB. Smaller messages cross in order.
- A process's list of subscriptions isn't paced. At 256 kbit/s, joining with more than about 400 causes reconnects.
- With C# at one end, a message that takes over a second causes a reconnect. A much slower one may never arrive.
- Between Python processes, a message of any size crosses a 256 kbit/s link at nearly full speed. On such a link within
  a subnet, concurrent large calls can fail with PeerLost.

Rejected: longer timeouts, which would delay every failover. Rejected: pacing only after a lost connection; the first
large message would break all connections of its machine. Rejected: smaller fragments alone; they would let calls
overtake each other, and can't shrink a frame that was sent whole before its path became slow.
"""

from __future__ import annotations

import math
from collections import deque
from typing import NamedTuple

from msgspec import Struct

from zmqagents.errors import RemoteProtocolError, WireCode
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.codec import MAX_FRAME_BYTES, decode_frame, encode_frame

SEGMENTS_PER_WINDOW = 4
MAX_SEGMENT_BYTES = 1 << 16
WATCH_EVERY_S = 0.02  # the resolution at which a blocked event loop is noticed during a transfer
WATCH_FOR_S = 1.0
UNWATCHED_TICK_S = 0.25  # the failure detector's
STEADY_GAIN = 0.125
CAUTIOUS_GAIN = 0.5
CAUTIOUS_BELOW_BYTES = 64 << 10  # a traffic shaper lets a burst pass at once, which makes a slow path look fast
IDLE_S = 1.0
JITTER_SAMPLES = 4
BLOCKED_GAIN_PER_S = 10  # each round trip to a blocked peer may take as long as its handler, so there must be few
MAX_GAIN = 16


class PacingLimits(Struct, frozen=True, kw_only=True):
    """The sizes of SPEC.md section 5.2."""

    initial_bytes: int = 4 << 10
    """The first window on a path: at 256 kbit/s, four links can start together without outlasting ZMTP's timeout."""
    subnet_bytes: int = 128 << 10
    """The first window within a subnet.

    An ordinary message leaves at once, even if its sender then blocks the event loop.
    """
    min_bytes: int = 1 << 10
    """The smallest window and segment. Headers add a sixth to it."""
    max_bytes: int = 2 << 20
    """The window at which pacing ends: the path carries about 100 Mbit/s or more."""
    queue_s: float = 0.1
    """The target for the queueing delay, well below ZMTP's timeout and the 0.4 s of a PROBE."""


class Position(NamedTuple):
    """A position in the byte stream of a session."""

    frames: int
    """The number of the last complete frame."""
    offset: int
    """The byte offset in the next frame."""


class LoopWatch:
    """Measures how long a node's event loop was blocked, by the lateness of the node's ticks."""

    __slots__ = ("_expected_s", "_late_s", "_ticked_s", "_until_s", "due_s")

    def __init__(self) -> None:
        self.due_s = math.inf
        """When the node has to tick for this."""
        self._expected_s = math.inf
        self._ticked_s, self._until_s = 0.0, -math.inf
        self._late_s = 0.0

    def watch(self, now_s: float) -> None:
        """Tick more often for a while."""
        self._until_s = now_s + WATCH_FOR_S
        self.due_s = min(self.due_s, now_s + WATCH_EVERY_S)
        self._expected_s = min(self._expected_s, self.due_s)

    def tick(self, now_s: float) -> None:
        """Record a tick of the node, and how late it is."""
        if now_s - self._ticked_s >= WATCH_EVERY_S / 2:  # a second tick in the same wake-up says nothing
            self._late_s, self._ticked_s = self._overdue_s(now_s), now_s
        self.due_s = now_s + WATCH_EVERY_S if now_s < self._until_s else math.inf
        self._expected_s = min(self.due_s, now_s + UNWATCHED_TICK_S)

    def blocked_s(self, now_s: float) -> float:
        """Return how long input that is read now may have waited. It can miss one loop iteration, but not two."""
        return self._late_s + self._overdue_s(now_s)

    def _overdue_s(self, now_s: float) -> float:
        """Return how late the tick is. If it is clearly late, count all the time since the previous one."""
        late_s = now_s - self._expected_s
        return now_s - self._ticked_s if late_s > 2 * WATCH_EVERY_S else max(late_s, 0.0)


class _Flight(NamedTuple):
    """An envelope of segments that is not acknowledged."""

    end: Position
    size_bytes: int
    sent_s: float
    in_flight_bytes: int
    """The bytes in flight when the envelope was sent, including its own."""


class Pacer:
    """The sending end: the congestion window, and the frame that is being cut into segments."""

    def __init__(self, limits: PacingLimits, loop: LoopWatch) -> None:
        self._limits = limits
        self._loop = loop
        self.acknowledged = Position(0, 0)
        self.sent = Position(0, 0)
        """The end of the last segment."""
        self.shortest_s = math.inf
        """The shortest round trip on this path."""
        self._congested_bytes = math.inf
        """The window after the path's latest queue; infinite if none was seen."""
        self._flown_s = -math.inf
        self.restart(math.inf)

    def restart(self, window_bytes: float) -> None:
        """Forget what is in flight, on a new path or after a loss. An infinite window paces nothing."""
        self.flights: deque[_Flight] = deque()
        self._in_flight_bytes = 0
        self._encoded = b""
        """The frame after ``sent``, while it is partly sent."""
        self._unmeasured: _Flight | None = None
        self._unmeasured_bytes = 0
        self._delays_s: deque[float] = deque([0.0] * JITTER_SAMPLES, JITTER_SAMPLES)
        self._set_window(window_bytes if self._congested_bytes == math.inf else self._limits.min_bytes)

    def _set_window(self, window_bytes: float) -> None:
        limits = self._limits
        if window_bytes >= limits.max_bytes:
            self._congested_bytes = math.inf
        self.window_bytes = max(window_bytes, limits.min_bytes) if window_bytes < limits.max_bytes else math.inf
        """The congestion window; infinite unless the link is paced."""
        self.segment_bytes = int(min(max(window_bytes / SEGMENTS_PER_WINDOW, limits.min_bytes), MAX_SEGMENT_BYTES))

    def is_needed(self, waiting_bytes: int) -> bool:
        """Return whether to send segments, with so many bytes queued or unacknowledged."""
        return 2 * waiting_bytes > self.window_bytes or bool(self._encoded)

    @property
    def has_capacity(self) -> bool:
        """Whether an envelope of segments may be sent now."""
        return not self.flights or self._in_flight_bytes + self.segment_bytes <= self.window_bytes

    def resume(self, now_s: float) -> None:
        """Shrink a congested path's window after a pause: other links may be using what this one had measured."""
        if not self.flights and self._congested_bytes < math.inf and now_s - self._flown_s >= IDLE_S:
            self._set_window(min(self.window_bytes, self._limits.initial_bytes))

    def has_started(self, number: int) -> bool:
        """Return whether any segment of the frame was sent, on whichever path."""
        return self.sent > Position(number - 1, 0) or self.acknowledged > Position(number - 1, 0)

    def cut(self, number: int, frame: f.DataFrame, max_bytes: int) -> f.Segment:
        """Return the next segment of the first queued frame."""
        if not self._encoded or self.sent.frames != number - 1:
            self._encoded, self.sent = encode_frame(frame), Position(number - 1, 0)
        encoded = self._encoded
        offset = min(max(self.sent, self.acknowledged).offset, len(encoded) - 1)
        data = encoded[offset : offset + max_bytes]
        self.sent = Position(number - 1, offset + len(data))
        if self.sent.offset == len(encoded):
            self._encoded, self.sent = b"", Position(number, 0)
        return f.Segment(offset, len(encoded), data)

    def flown(self, size_bytes: int, now_s: float) -> None:
        """Record that the segments since the last call leave in one envelope."""
        self._in_flight_bytes += size_bytes
        self.flights.append(_Flight(self.sent, size_bytes, now_s, self._in_flight_bytes))
        self._flown_s = now_s
        self._loop.watch(now_s)

    def arrived(self, position: Position) -> bool:
        """Record that the peer has everything up to ``position``. Returns whether that is progress."""
        if position <= self.acknowledged:
            return False
        self.acknowledged = position
        if position.frames > self.sent.frames:  # a copy on an earlier path has completed the frame
            self._encoded = b""
        while self.flights and self.flights[0].end <= position:
            flight = self._unmeasured = self.flights.popleft()
            self._unmeasured_bytes += flight.size_bytes
            self._in_flight_bytes -= flight.size_bytes
        return True

    def measure(self, peer_delay_s: float, now_s: float) -> None:
        """Adjust the window to the round trip of the latest flight that has arrived."""
        flight, arrived_bytes = self._unmeasured, self._unmeasured_bytes
        self._unmeasured, self._unmeasured_bytes = None, 0
        if flight is None or self.window_bytes == math.inf:
            return
        round_trip_s, target_s = now_s - flight.sent_s, self._limits.queue_s
        base_s = self.shortest_s = min(self.shortest_s, round_trip_s)
        blocked_s = peer_delay_s + self._loop.blocked_s(now_s)
        queued_s = max(round_trip_s - blocked_s - base_s, 0.0)
        self._delays_s.append(queued_s)
        if queued_s < target_s:
            gain = (1 - queued_s / target_s) * self._gain(min(blocked_s, round_trip_s))
            self._set_window(self.window_bytes + gain * arrived_bytes)
        elif (standing_s := min(self._delays_s)) > target_s:  # else it may be jitter
            share = (base_s + target_s) / (base_s + standing_s)
            self._set_window(min(self.window_bytes, share * flight.in_flight_bytes))
            self._congested_bytes = self.window_bytes

    def _gain(self, blocked_s: float) -> float:
        """Return the window's growth per round trip. Its constant part evens out the shares of links in one queue."""
        if self.window_bytes >= self._congested_bytes:
            return STEADY_GAIN + self._limits.min_bytes / self.window_bytes
        gain = CAUTIOUS_GAIN if self.window_bytes < CAUTIOUS_BELOW_BYTES else 1.0
        may_be_fast = self._congested_bytes == math.inf
        return min(max(gain, BLOCKED_GAIN_PER_S * blocked_s), MAX_GAIN) if may_be_fast else gain


class SegmentJoiner:
    """The receiving end: the next frame, as far as it has arrived."""

    __slots__ = ("_loop", "_unread_since_s", "received")

    def __init__(self, loop: LoopWatch) -> None:
        self._loop = loop
        self.received = bytearray()
        self._unread_since_s: float | None = None
        """Since when the latest segments can have waited here; None once they are acknowledged."""

    def read(self, now_s: float) -> None:
        """Record that an envelope of segments was read, whether or not they are new."""
        self._unread_since_s = now_s - self._loop.blocked_s(now_s)
        self._loop.watch(now_s)

    def add(self, segment: f.Segment, max_payload_bytes: int) -> f.DataFrame | None:
        """Add a segment that leaves no gap. Returns the frame if it is complete. Raises RemoteProtocolError."""
        if segment.size_bytes > MAX_FRAME_BYTES:
            raise RemoteProtocolError(WireCode.TOO_LARGE, f"SEGMENTs of a frame of {segment.size_bytes:,} bytes")
        self.received += memoryview(segment.data)[len(self.received) - segment.offset :]
        if len(self.received) < segment.size_bytes:
            return None
        encoded, self.received = self.received, bytearray()
        return decode_frame(memoryview(encoded), max_payload_bytes=max_payload_bytes)

    @property
    def owes_ack(self) -> bool:
        """Whether segments were read since the last ``ack``."""
        return self._unread_since_s is not None

    def ack(self, now_s: float) -> f.SegmentAck:
        """Return the acknowledgement of all segments so far."""
        since_s, self._unread_since_s = self._unread_since_s, None
        return f.SegmentAck(len(self.received), 0 if since_s is None else max(round((now_s - since_s) * 1_000), 0))
