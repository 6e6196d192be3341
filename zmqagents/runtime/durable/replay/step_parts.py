"""Collects the parts that a step streams, which are stored with it so that a replay can send them again.

A model's consecutive text fragments are stored as one part, since a part's overhead is some twenty times the size of a
token. Every release can replay such a part. Readers are unaffected, since each attempt numbers its parts anew.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

from msgspec import Struct

from zmqagents.runtime.durable.core.entries import Path
from zmqagents.runtime.durable.core.message import Payload
from zmqagents.runtime.durable.parts import MAX_JOB_BYTES, size_of
from zmqagents.runtime.durable.store.storage import Codec

MAX_JOINED_BYTES = 32 << 10  # each token copies the text so far
MAX_ESCAPED_BYTES = 6  # what JSON makes of one byte


class TextPiece(Struct, gc=False):
    """A streamed text fragment that may be joined to the previous one, because readers only concatenate them."""

    text: str
    wrap: Callable[[str], Any]
    """The hashable function that builds a part from text. Only pieces with equal functions are joined."""


class _Stored(Struct, eq=False, gc=False):
    """One streamed part, and its size, as it will be stored with the step."""

    part: Payload | TextPiece
    """The encoded part, or the still unencoded text of several joined parts."""
    size_bytes: int


class _OpenText(Struct, gc=False):
    """A stored text to which later fragments may still be appended."""

    stored: _Stored
    joined: TextPiece
    sender: Path


class StepParts:
    """Collects the parts that one step streams, for its replay. Beyond ``MAX_JOB_BYTES``, the oldest are dropped."""

    def __init__(self, codec: Codec) -> None:
        self._codec = codec
        self._max_joined_bytes = min(MAX_JOINED_BYTES, codec.max_bytes // MAX_ESCAPED_BYTES)
        self._parts: deque[_Stored] = deque()
        self._size_bytes = 0
        self._open: dict[object, _OpenText] = {}
        """The streamed texts to which more fragments may be appended, keyed by the function that makes each a part."""

    def add(self, part: Payload, piece: TextPiece | None, sender: Path) -> None:
        """Record a streamed part, joining its text to the previous one if possible.

        ``sender`` is the path of the step that sent the part: this step, or one inside it.
        """
        if piece is None:  # no text may overtake it
            self._open.clear()
            self._append(part)
        elif not self._join(piece, sender):
            self._close_texts_before(sender)
            self._open[piece.wrap] = _OpenText(self._append(part), TextPiece(piece.text, piece.wrap), sender)
        while self._size_bytes > MAX_JOB_BYTES:
            self._size_bytes -= self._parts.popleft().size_bytes
            self._open.clear()  # that may have been one of them

    def __iter__(self) -> Iterator[Payload]:
        for part in (stored.part for stored in self._parts):
            yield self._codec.encode(part.wrap(part.text)) if isinstance(part, TextPiece) else part

    def _append(self, part: Payload) -> _Stored:
        stored = _Stored(part, size_of(part))
        self._parts.append(stored)
        self._size_bytes += stored.size_bytes
        return stored

    def _join(self, piece: TextPiece, sender: Path) -> bool:
        """Append a fragment to the text that it continues. Returns False if it must be stored as a separate part."""
        text = self._open.get(piece.wrap)
        try:
            size_bytes = len(piece.text.encode())
        except UnicodeEncodeError:  # JSON can hold half of a surrogate pair, but not both halves side by side
            return False
        if text is None or text.stored.size_bytes + size_bytes > self._max_joined_bytes:
            return False
        if text.sender != sender:
            if text.stored is not self._parts[-1]:  # as when one speaker resumes after another
                return False
            self._close_texts_before(sender)
            text.sender = sender
            self._open[piece.wrap] = text
        text.joined.text += piece.text
        text.stored.part = text.joined
        text.stored.size_bytes += size_bytes
        self._size_bytes += size_bytes
        return True

    def _close_texts_before(self, sender: Path) -> None:
        """Stop appending fragments to the texts streamed by the step ``sender``, or by a step around or inside it.

        This keeps a step's texts in order when it begins a new one. Concurrent steps have no order among themselves, so
        their texts may still grow.
        """
        self._open = {wrap: text for wrap, text in self._open.items() if not _are_nested(text.sender, sender)}


def _are_nested(one: Path, other: Path) -> bool:
    """Return whether two paths name the same step, or one step contains the other."""
    return one[: len(other)] == other[: len(one)]
