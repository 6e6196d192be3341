"""Reads what a sealed forwarder says itself (SPEC.md section 12.7).

It is believed about who is attached, but none of its words is passed on. They would reach logs, and the errors that
programs and models read.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from zmqagents.errors import RemoteProtocolError, WireCode
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.codec import decode_envelope

MAX_FRAMES = 4  # a forwarder needs two, and each ROSTER can cause handshakes

_BYE_TEXTS: dict[int, str] = {
    WireCode.FULL: "it has reached its limit of attached nodes (--max-peers)",
    WireCode.ILLEGAL_NOW: "it doesn't know this process, which reattaches by itself",
    WireCode.VERSION_MISMATCH: "its version of zmqagents is incompatible",
    WireCode.WRONG_CLUSTER: "it serves another cluster",
}


def decode_unsealed(parts: Sequence[f.Part]) -> f.Envelope:
    """Decode an envelope without a seal, with our own text in each BYE. Raises RemoteProtocolError."""
    try:
        envelope = decode_envelope(parts, max_payload_bytes=0)
    except RemoteProtocolError as error:  # its text may quote the message
        raise RemoteProtocolError(error.code, "an invalid message without a seal") from None
    if len(envelope.frames) > MAX_FRAMES:
        raise RemoteProtocolError(WireCode.TOO_LARGE, f"over {MAX_FRAMES} frames without a seal")
    return replace(envelope, frames=[_with_own_text(frame) for frame in envelope.frames])


def _with_own_text(frame: f.Frame) -> f.Frame:
    if isinstance(frame, f.Bye):
        return f.Bye(frame.code, _BYE_TEXTS.get(frame.code, ""))
    return frame
