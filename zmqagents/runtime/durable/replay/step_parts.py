"""Collects a step's streamed parts, which are stored with the step so that a replay can stream them again.

Consecutive pieces of text from a model are merged into one stored part, since the overhead of a part is about twenty
times the size of a token. The merged part has the ordinary format, so older zmqagents releases can replay it. A replay
thus streams fewer parts than the original attempt, which is safe because each attempt numbers its parts separately.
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
    """A piece of streamed text, such as a model's token.

    Consecutive pieces may be stored as one part, since readers concatenate them anyway.
    """

    text: str
    wrap: Callable[[str], Any]
    """The function that builds a streamed part from text. It must be hashable.

    Two pieces can be merged into one part only if their ``wrap`` functions are equal.
    """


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
    """Collects one step's streamed parts, which a replay will stream again.

    If their total size exceeds ``MAX_JOB_BYTES``, the oldest parts are dropped.
    """

    def __init__(self, codec: Codec) -> None:
        self._codec = codec
        self._max_joined_bytes = min(MAX_JOINED_BYTES, codec.max_bytes // MAX_ESCAPED_BYTES)
        self._parts: deque[_Stored] = deque()
        self._size_bytes = 0
        self._open: dict[object, _OpenText] = {}
        """The text parts that can still be extended with more text, keyed by ``TextPiece.wrap``."""

    def add(self, part: Payload, piece: TextPiece | None, sender: Path) -> None:
        """Add a streamed part to this step's collected output.

        ``piece`` is the part's text, or None if the part is not text. Consecutive pieces are merged where possible.
        ``sender`` is the journal path of the step that sent the part, which may be a nested step.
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
        """Try to append ``piece`` to an earlier text part, and return True on success.

        On False, the caller must add the piece as a separate part. ``sender`` is the sending step's journal path.
        """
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
        """Close the text parts that must stay ahead of new output from the step ``sender``.

        No more text is appended to a closed part. This method closes the parts of ``sender``, of its enclosing steps
        and of its nested steps. The parts of other, concurrent steps stay open.
        """
        # Extending one of these earlier parts would reorder the text.
        self._open = {wrap: text for wrap, text in self._open.items() if not _are_nested(text.sender, sender)}


def _are_nested(one: Path, other: Path) -> bool:
    """Return True if two journal paths name the same step. Also True if either step contains the other."""
    return one[: len(other)] == other[: len(one)]
