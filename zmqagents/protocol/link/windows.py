"""Flow control: how many messages may be in flight to a peer, and what each weighs (SPEC.md section 5).

A frame's weight approximates the memory that it takes: its payload, its texts, and a constant, so that a million empty
messages count too. Both ends compute the same weights, so a receiver can detect a sender that ignores its windows.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct
from msgspec.structs import astuple

from zmqagents.errors import RemoteProtocolError, WireCode
from zmqagents.protocol.wire.frames import AnswerPart, Claim, DataFrame, Event, IdleReport, Reply, Request

FRAME_WEIGHT_BYTES = 256  # a Python tuple, its integers and the headers of its strings, and the frame's header
RECIPIENT_WEIGHT_BYTES = 64  # beside its id
EXCESS = 2  # a receiver tolerates so many times the window; a sender that respects it stays far below


class Load(Struct, gc=False):
    """Messages in flight in one direction with one peer."""

    count: int = 0
    weight_bytes: int = 0

    def add(self, weight_bytes: int) -> None:
        """Count one more message."""
        self.count += 1
        self.weight_bytes += weight_bytes

    def remove(self, weight_bytes: int) -> None:
        """Stop counting a finished message."""
        self.count -= 1
        self.weight_bytes -= weight_bytes

    def fits(self, window_count: int, window_bytes: int) -> bool:
        """Return whether the window has capacity for one more message; always if it is empty."""
        return not self.count or (self.count < window_count and self.weight_bytes < window_bytes)

    def admit(self, weight_bytes: int, what: str, window_count: int, window_bytes: int) -> None:
        """Count a received message. Raises RemoteProtocolError if the peer exceeds its window EXCESS times."""
        if self.count and (self.count >= EXCESS * window_count or self.weight_bytes >= EXCESS * window_bytes):
            raise RemoteProtocolError(
                WireCode.TOO_LARGE,
                f"{self.count:,} unfinished {what} of {self.weight_bytes:,} bytes, where the window is"
                f" {window_count:,} of {window_bytes:,} bytes",
            )
        self.count += 1
        self.weight_bytes += weight_bytes


def weight_bytes(frame: DataFrame) -> int:
    """Return the frame's weight in a window."""
    if type(frame) is Request:  # fast paths for the most common kinds
        weight = FRAME_WEIGHT_BYTES + len(frame.agent) + len(frame.message_id) + len(frame.type_name)
        weight += len(frame.content_type) + len(frame.payload)
        if frame.sender is not None:
            weight += len(frame.sender)
        return weight if frame.context is None else weight + _weight_of_map(frame.context)
    if type(frame) is Reply or type(frame) is AnswerPart:
        return FRAME_WEIGHT_BYTES + len(frame.type_name) + len(frame.content_type) + len(frame.payload)
    if type(frame) is Event:
        return weight_of_event(frame)
    weight = FRAME_WEIGHT_BYTES + sum(
        len(value) for value in astuple(frame) if isinstance(value, (bytes, str, memoryview))
    )
    return weight + sum(map(len, frame.agents)) if isinstance(frame, Claim | IdleReport) else weight


def weight_of_event(event: Event) -> int:
    """Return the event's weight in a window."""
    weight = FRAME_WEIGHT_BYTES + len(event.topic_type) + len(event.topic_source) + len(event.message_id)
    weight += len(event.type_name) + len(event.content_type) + len(event.payload)
    for recipient in event.recipients:
        weight += len(recipient) + RECIPIENT_WEIGHT_BYTES
    if event.sender is not None:
        weight += len(event.sender)
    return weight if event.context is None else weight + _weight_of_map(event.context)


def _weight_of_map(context: Mapping[str, str]) -> int:
    weight = 0
    for name, value in context.items():
        weight += len(name) + len(value)
    return weight
