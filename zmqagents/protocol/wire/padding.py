"""Pads the header of an envelope, so that its size doesn't reveal a short payload's length (SPEC.md section 11).

**Why.** A streamed token is often a message of its own, and both CURVE and seals add only a constant. A model's answers
can be reconstructed from the lengths of their tokens.

**How.** Short payloads travel in the header, and every decoder skips a further element there. So one mechanism serves
both ciphers. It rounds the whole header, so the varying widths of numbers and ids reveal nothing either.

**Rejected.** Random padding, which averages out over a token's copies to several readers.
"""

from __future__ import annotations

import struct

from zmqagents.protocol.wire.frames import Frame, Part, Segment

MIN_BYTES = 512  # a token and its frame fit, so that its length doesn't decide between two sizes
STEP_BYTES = 256  # many times a token's length
MAX_BYTES = 8_192  # holds the largest payload that travels in a header; a longer header is not worth a copy

_NINE_ELEMENTS = b"\x99"
_BIN_16 = 0xC5  # also for few bytes, so that the padding's own head has one width
_HEAD = struct.Struct(">BH")


def is_filled(frames: list[Frame]) -> bool:
    """Return whether the pacing window has set the envelope's size. Padding would then only slow a slow path."""
    last = frames[-1]
    return type(last) is Segment and last.offset + len(last.data) < last.size_bytes


def padded(header: Part) -> Part:
    """Return the encoded header with a ninth element of zeros, or unchanged if it is long."""
    needed_bytes = len(header) + _HEAD.size
    if needed_bytes > MAX_BYTES:
        return header
    zeros = max(MIN_BYTES - needed_bytes, -needed_bytes % STEP_BYTES)
    return b"".join((_NINE_ELEMENTS, header[1:], _HEAD.pack(_BIN_16, zeros), bytes(zeros)))
