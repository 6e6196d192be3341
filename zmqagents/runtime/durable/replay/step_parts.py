"""The parts that are stored with a step, so that a replay sends them again.

A model's text is stored joined, since an envelope is some twenty times the size of a token. The result is an ordinary
part, which every release can replay. No reader's position depends on the count: each attempt numbers its parts anew.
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
    """Declares that a part is ``wrap(text)``, and that its readers only append that text to the previous one."""

    text: str
    wrap: Callable[[str], Any]
    """Hashable. Only pieces with an equal one are joined."""


class _Stored(Struct, eq=False, gc=False):
    """One part as it will be stored."""

    part: Payload | TextPiece
    """Encoded, unless it joins several."""
    size_bytes: int


class _OpenText(Struct, gc=False):
    """A text that may be continued."""

    stored: _Stored
    joined: TextPiece
    sender: Path


class StepParts:
    """The last ``MAX_JOB_BYTES`` of what a step has sent, as in the buffer that a replay would fill."""

    def __init__(self, codec: Codec) -> None:
        self._codec = codec
        self._max_joined_bytes = min(MAX_JOINED_BYTES, codec.max_bytes // MAX_ESCAPED_BYTES)
        self._parts: deque[_Stored] = deque()
        self._size_bytes = 0
        self._open: dict[object, _OpenText] = {}
        """By their ``wrap``."""

    def add(self, part: Payload, piece: TextPiece | None, sender: Path) -> None:
        """``sender`` is the step that has sent it: this one, or one inside it."""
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
        """Append it to the text that it continues. Returns False if it must be stored by itself."""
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
        """Only steps that run side by side interleave by chance. Within a step, the order of texts has a meaning."""
        self._open = {wrap: text for wrap, text in self._open.items() if not _are_nested(text.sender, sender)}


def _are_nested(one: Path, other: Path) -> bool:
    """Whether they are the same step, or one contains the other."""
    return one[: len(other)] == other[: len(one)]
