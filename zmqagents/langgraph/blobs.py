"""Serializes a graph's values without storing the same bytes twice.

A new value often contains the bytes of an earlier value. Those bytes are replaced with a reference. For example, after
a message is appended to a list, the new list's bytes contain the old list's bytes, except for the length header. The
same holds for a growing dictionary or string, and for a ``Send`` or subgraph input that includes an earlier value.

A plain byte search finds the repeats, so the technique works with any reducer. A value without repeats is stored whole,
as happens with an encrypting serializer.
"""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from langgraph.checkpoint.serde.base import SerializerProtocol

from zmqagents.langgraph import lists
from zmqagents.langgraph_log.entries import Stored, pieces_of

HEADER_BYTES = 5  # the longest header of a MessagePack array, map or string
MIN_SHARED_BYTES = 256  # a reference takes about 100
MAX_SEARCHES = 16  # per value; a superstep can have thousands of writes


@dataclass(eq=False)
class Blob:
    """A serialized graph value, consisting of a format name (``kind``) and bytes (``content``)."""

    kind: str
    content: bytes = field(repr=False)
    key: str = ""
    """The id of this blob, or an empty string until an id is assigned.

    Other stored blobs can use the id instead of repeating this blob's bytes.
    """
    error: Exception | None = None
    """The exception that the serializer raised for this value, or None. ``stored()`` re-raises the exception."""
    value: Any = field(default=None, repr=False)
    """The value that could not be serialized, or a file's Base64 text."""
    blocks: lists.Blocks = field(default=(), repr=False)
    """The value split into slices, each with its serialized bytes. Empty unless the value is a long list.

    When the list is serialized again, the bytes of unchanged slices are reused.
    """
    spare_blocks: lists.Blocks = field(default=(), repr=False)
    """The slices of this blob's list that the previous turn has cached.

    ``load_channel`` reuses the slices instead of deserializing the whole list. Empty unless the value is a long list.
    """

    @classmethod
    def of_channel(cls, value: Any, serde: SerializerProtocol, earlier: Blob | None) -> Blob:
        """Serialize a graph channel's value into a blob.

        ``earlier`` is the blob of the channel's previous value. If the value is a long list, the bytes of unchanged
        slices are copied from ``earlier``.
        """
        if lists.is_long_list(value, serde):
            with suppress(Exception):  # fall back to serializing the whole list
                blocks = lists.packed(value, () if earlier is None else earlier.blocks, serde)
                return cls(lists.KIND, lists.content_of(blocks), blocks=blocks)
        return cls.of(value, serde)

    @classmethod
    def of(cls, value: Any, serde: SerializerProtocol) -> Blob:
        """Serialize a value. If that fails, return a blob that holds the value itself and the error."""
        try:
            return cls(*serde.dumps_typed(value))
        except Exception as error:  # noqa: BLE001 - `stored` raises it
            return cls("", b"", error=error, value=value)

    @classmethod
    def of_file(cls, encoded: str, key: str = "") -> Blob:
        """Create a blob from an attached file's Base64 text.

        The key is by default a hash of the text. A stored message can use that key instead of repeating the file.
        """
        return cls("file", b"", key or hashlib.sha256(encoded.encode()).hexdigest()[:32], value=encoded)

    @property
    def size_bytes(self) -> int:
        """The length of ``whole_content``."""
        return len(self.value if self.kind == "file" else self.content)

    def whole_content(self) -> bytes:
        """Return the bytes that a reference to this blob stands for. A file holds only its text, to save a copy."""
        content: bytes = self.value.encode() if self.kind == "file" else self.content
        return content

    @classmethod
    def restored(cls, stored: Stored, known: Mapping[str, Blob]) -> Blob:
        """Rebuild a blob from its JSON form, ``stored``.

        The JSON form may refer to other blobs by key. ``known`` maps those keys to the blobs.
        """
        kind, *pieces = pieces_of(stored)
        contents = [
            base64.b64decode(piece) if isinstance(piece, str) else known[piece[0]].whole_content()[piece[1] :]
            for piece in pieces
        ]
        return cls(kind, b"".join(contents))

    def load(self, serde: SerializerProtocol) -> Any:
        """Deserialize the blob and return the value.

        If serialization had failed, the blob holds the original object, and that object is returned.
        """
        return self.value if self.error is not None else serde.loads_typed((self.kind, self.content))

    def load_channel(self, serde: SerializerProtocol) -> Any:
        """Deserialize this blob as the value of a graph channel.

        For a long list, the first call reuses the unchanged items that the previous turn cached. Later calls
        deserialize the whole list, because two callers must not share the same objects.
        """
        spare = self.spare_blocks
        self.spare_blocks = ()
        if spare and lists.content_of(spare) == self.content:  # they differ if that turn was rolled back
            self.blocks = lists.reloaded(spare, serde)
            return [item for block in self.blocks for item in block.items]
        value = self.load(serde)
        if self.kind == lists.KIND and lists.is_long_list(value, serde):
            self.blocks = [lists.as_loaded(value, self.content)]
        return value

    def stored(self, known: Iterable[Blob] = ()) -> Stored:
        """Convert the blob to JSON data for storage.

        If this blob contains the bytes of a blob in ``known``, a reference replaces those bytes. Raises the
        serializer's error if the value could not be serialized.
        """
        if self.error is not None:
            raise self.error
        fitting = [blob for blob in known if blob.key and MIN_SHARED_BYTES <= blob.size_bytes <= len(self.content)]
        # Large values go first, and files last: cutting a file out would break the match of a value that contains it.
        fitting.sort(key=lambda blob: (blob.kind == "file", -blob.size_bytes))
        files = [blob for blob in fitting[MAX_SEARCHES:] if blob.kind == "file"]
        pieces: list[bytes | list[Any]] = [self.content]
        for blob in [*fitting[:MAX_SEARCHES], *files]:
            pieces = _with_references(pieces, blob)
        if pieces in ([], [self.content]):
            return f"{self.kind}:{_encoded(self.content)}"
        return [self.kind, *(_encoded(piece) if isinstance(piece, bytes) else piece for piece in pieces)]


def keys_in(stored: Stored) -> list[str]:
    """Return the keys of the other blobs that ``stored`` refers to. ``stored`` is a blob in its JSON form."""
    return [] if isinstance(stored, str) else [piece[0] for piece in stored if isinstance(piece, list)]


def _with_references(pieces: list[bytes | list[Any]], blob: Blob) -> list[bytes | list[Any]]:
    """Return a copy of ``pieces`` that refers to ``blob`` instead of repeating the blob's bytes.

    Each piece is either bytes or a reference. The reference ``[key, offset]`` stands for ``content[offset:]`` of the
    blob with that key.
    """
    offset = 0 if blob.kind == "file" else HEADER_BYTES
    shared = blob.whole_content()[offset:]
    result: list[bytes | list[Any]] = []
    for piece in pieces:
        if not isinstance(piece, bytes):
            result.append(piece)
            continue
        first, *others = _split(piece, shared)
        result.append(first)
        for other in others:
            result += [[blob.key, offset], other]
    return [piece for piece in result if piece]


def _split(content: bytes, shared: bytes) -> list[bytes]:
    """Return the same result as ``content.split(shared)``, but faster if ``shared`` is large."""
    # Search for a short prefix first: just setting up a search for a 1 MB pattern takes milliseconds.
    start = content.find(shared[:MIN_SHARED_BYTES])
    if start < 0:
        return [content]
    if not content.startswith(shared, start):
        return content.split(shared)
    return [content[:start], *content[start + len(shared) :].split(shared)]


def _encoded(content: bytes) -> str:
    return base64.b64encode(content).decode()
