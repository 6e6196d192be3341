"""Collects a step's streamed parts, which are stored with the step so that a replay can stream them again.

Consecutive pieces of text from a model are merged into one stored part, since the overhead of a part is about twenty
times the size of a token. A replay thus streams fewer parts than the original attempt, which is safe because each
attempt numbers its parts separately.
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
    """A piece of streamed text, such as a token. Readers concatenate pieces, so they may be stored merged."""

    text: str
    wrap: Callable[[str], Any]
    """A hashable function that builds a part from text. Only pieces with equal functions are merged."""


class _Stored(Struct, eq=False, gc=False):
    """One streamed part and its size, buffered in memory until the step's journal entry is written."""

    part: Payload | TextPiece
    """The encoded part. Once more text is merged into the part, this is a ``TextPiece`` with the combined text."""
    size_bytes: int


class _OpenText(Struct, gc=False):
    """A text part of a step's streamed output that can still be extended with more text."""

    stored: _Stored
    joined: TextPiece
    sender: Path


class StepParts:
    """Collects one step's streamed parts for replays, dropping the oldest beyond ``MAX_JOB_BYTES``."""

    def __init__(self, codec: Codec) -> None:
        self._codec = codec
        self._max_joined_bytes = min(MAX_JOINED_BYTES, codec.max_bytes // MAX_ESCAPED_BYTES)
        self._parts: deque[_Stored] = deque()
        self._size_bytes = 0
        self._open: dict[object, _OpenText] = {}
        """The text parts that can still be extended with more text, keyed by ``TextPiece.wrap``."""

    def add(self, part: Payload, piece: TextPiece | None, sender: Path) -> None:
        """Add a part from the step ``sender``, which may be nested. If it is a ``piece`` of text, try to merge it."""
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
        """Try to append ``piece`` to an earlier text part, and return whether that worked."""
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
        """Stop extending the text parts of ``sender`` and its enclosing and nested steps, but not concurrent ones."""
        # Extending one of these earlier parts would reorder the text.
        self._open = {wrap: text for wrap, text in self._open.items() if not _are_nested(text.sender, sender)}


def _are_nested(path: Path, other: Path) -> bool:
    """Return whether two paths name the same step, or one contains the other."""
    return path[: len(other)] == other[: len(path)]
