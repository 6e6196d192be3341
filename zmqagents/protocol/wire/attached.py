"""JSON payloads whose long Base64 strings travel as raw *attachments* (SPEC.md section 5.3).

Guarantee: the packed form exists only on the wire. A frame in memory has the content type of its JSON, and its
``Attached`` payload has the length and the bytes of that JSON. So whatever stores, hashes or passes on a payload gets
the JSON without knowing of attachments. A link packs the payload as it sends it, and only for a peer that reads them.

Rejected: MessagePack for the whole message, which can't be converted without its class, and has other limits than JSON.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from itertools import accumulate, pairwise
from typing import Annotated

import msgspec
from msgspec import Meta

from zmqagents.errors import RemoteProtocolError, WireCode
from zmqagents.protocol.wire import frames as f

PACKED = "zmqagents-packed:"
"""Precedes the content type on the wire, if a packed payload isn't fragmented."""

MIN_BYTES = 32 << 10
"""The smallest attachment. For less, Base64 is as cheap."""

MAX_ATTACHMENTS = 4_096
"""As many of the smallest as fit a message of the default maximum size."""

_LENGTH_BYTES = 4


class Rope:
    """Bytes that stay in their parts, which must never change: attachments to send, or fragments that have arrived."""

    __slots__ = ("_offsets", "_parts")

    def __init__(self, parts: Iterable[f.Part] = ()) -> None:
        self._parts = [memoryview(part) for part in parts]
        self._offsets = list(accumulate(map(len, self._parts), initial=0))

    def write(self, part: f.Part) -> None:
        """Append a part."""
        self._parts.append(memoryview(part))
        self._offsets.append(len(self) + len(part))

    def getvalue(self) -> Rope:
        """Return the rope itself, as the result of a ``PayloadBuffer``."""
        return self

    def views(self, start: int, stop: int) -> list[f.Part]:
        """Return a range of the bytes, uncopied."""
        offsets = self._offsets
        indexes = range(bisect_right(offsets, start) - 1, bisect_right(offsets, stop - 1))
        return [self._parts[index][max(start - offsets[index], 0) : stop - offsets[index]] for index in indexes]

    def __len__(self) -> int:
        return self._offsets[-1]

    def __getitem__(self, part: slice) -> f.Part:
        views = self.views(*part.indices(len(self))[:2])
        return views[0] if len(views) == 1 else b"".join(views)

    def __bytes__(self) -> bytes:
        return b"".join(self._parts)


class Attached:
    """A JSON payload, held as ``texts`` with an attachment between each two. Its Base64 is written only on demand."""

    __slots__ = ("_json", "_size_bytes", "attachments", "sizes", "texts")

    def __init__(self, texts: list[bytes], attachments: list[list[f.Part]]) -> None:
        self.texts = texts
        self.attachments = attachments
        """The parts of each, which must never change."""
        self.sizes = [sum(map(len, parts)) for parts in attachments]
        self._size_bytes = sum(map(len, texts)) + sum((size + 2) // 3 * 4 for size in self.sizes)
        self._json = b""

    def __len__(self) -> int:
        return self._size_bytes

    def __getitem__(self, part: slice) -> f.Part:
        return memoryview(bytes(self))[part]

    def __bytes__(self) -> bytes:
        if not self._json:  # it is cached, since an event may go to many peers that need it
            from pybase64 import b64encode  # noqa: PLC0415 - a forwarder runs without it

            pieces = [self.texts[0]]
            for parts, text in zip(self.attachments, self.texts[1:], strict=True):
                pieces += b64encode(parts[0] if len(parts) == 1 else b"".join(parts)), text
            self._json = b"".join(pieces)
        return self._json

    def __eq__(self, other: object) -> bool:
        return other is self or (isinstance(other, Attached | bytes | memoryview) and bytes(self) == bytes(other))

    __hash__ = None  # type: ignore[assignment]


class _Header(f.WireStruct, frozen=True):
    texts: Annotated[list[bytes], Meta(max_length=MAX_ATTACHMENTS + 1)]
    sizes: Annotated[list[Annotated[int, Meta(ge=MIN_BYTES)]], Meta(min_length=1, max_length=MAX_ATTACHMENTS)]


_read_header = msgspec.msgpack.Decoder(_Header).decode


def pack(payload: Attached) -> Rope:
    """Return the payload as a peer that reads attachments gets it. Only a link calls this, as it sends the frame."""
    header = msgspec.msgpack.encode(_Header(payload.texts, payload.sizes))
    raw = [part for parts in payload.attachments for part in parts]
    return Rope([len(header).to_bytes(_LENGTH_BYTES, "big"), header, *raw])


def unpack(packed: Rope, announced_bytes: int | None = None) -> Attached:
    """Return the payload that was packed, which a LARGE may have announced. Raises RemoteProtocolError.

    The attachments remain views of what has arrived, so no size in the header leads to an allocation.
    """
    start = _LENGTH_BYTES + int.from_bytes(packed[:_LENGTH_BYTES], "big")
    if start > len(packed):
        raise RemoteProtocolError(WireCode.BAD_FIELD, "the header of the attachments is longer than their payload")
    try:
        header = _read_header(packed[_LENGTH_BYTES:start])
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise RemoteProtocolError(WireCode.BAD_FIELD, f"the header of the attachments: {error!s:.200}") from error
    offsets = list(accumulate(header.sizes, initial=start))
    if offsets[-1] != len(packed) or len(header.texts) != len(offsets):
        raise RemoteProtocolError(WireCode.BAD_FIELD, "the attachments don't match their header")
    payload = Attached(header.texts, [packed.views(*span) for span in pairwise(offsets)])
    if announced_bytes not in {None, len(payload)}:
        raise RemoteProtocolError(WireCode.BAD_FIELD, "the attachments don't match the size that was announced")
    return payload
