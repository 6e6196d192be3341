"""A JSON object with one text of many megabytes, which is never written or read as a whole.

Allocating 100 MiB takes the kernel some 70 ms, during which the event loop would block: once for the JSON and once for
the text, at each end. So the sender writes the text in pieces, as they are sent, and the receiver reads each piece as
it arrives. The text grows in place, and the JSON is never kept.

If something else arrives in place of such a text, it is kept unchanged: the bytes are always those that were sent.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from io import BytesIO

import orjson
from pydantic_core import from_json

from zmqagents.protocol.wire.frames import MessagePayload, Part

_CHARACTERS = 1 << 18
"""Characters that are written at a time: about one piece (``protocol/link/pieces.py``)."""

_JOINED = 1 << 20
"""Characters that are added to the text at a time."""

_HEAD = 4 * 1024
"""The text has to start within this many bytes."""

_TAIL = 64
"""Bytes at the end of a piece that must contain a place where it can be cut."""

_VALUE = rb'(?:"(?:[^"\\]|\\.)*"|[^"\[\]{},]*)'
_OPENING = re.compile(rb'\{(?:"[^"\\]*":' + _VALUE + rb',)*"([^"\\]*)":"', re.DOTALL)
"""The object up to the text: its name, behind members that hold no others."""

_CUT = re.compile(rb".*(?:[^\\](?=\\)|[^\\]{6}(?=[^\x80-\xbf]))", re.DOTALL)
"""Up to the last place that is inside of neither an escape nor a character."""

_TEXT = re.compile(rb'[^"\\]*(?:\\.[^"\\]*)*', re.DOTALL)


class LongText:
    """The payload: ``before``, the text as JSON, ``after``. Slices are written on demand."""

    __slots__ = ("_characters", "_ends", "_new", "_written", "after", "before", "name", "text")

    def __init__(self, name: str, before: bytes, text: str = "", after: bytes = b"") -> None:
        """``name`` is the member that holds the text. Raises TypeError if JSON can't represent ``text``."""
        self.name = name
        self.before = before
        self.text = ""
        self._new: list[str] = []
        """Texts that have not been added yet."""
        self.after = after
        self._characters = [0]
        """Where each part of the text ends and the next begins."""
        self._ends = [len(before)]
        """The same positions in the payload."""
        self._written: tuple[int, Part] = (0, b"")
        """The part of the text that was written last."""
        for start in range(0, len(text), _CHARACTERS):
            written = orjson.dumps(text[start : start + _CHARACTERS])
            self._add(min(start + _CHARACTERS, len(text)), len(written) - 2)
        self.text = text

    def _add(self, characters: int, size_bytes: int) -> None:
        self._characters.append(characters)
        self._ends.append(self._ends[-1] + size_bytes)

    def grow(self, more: str, size_bytes: int) -> None:
        """Add to the text; ``size_bytes`` is its size in JSON. ``text`` is complete after ``join``."""
        self._new.append(more)
        self._add(self._characters[-1] + len(more), size_bytes)
        if self._characters[-1] - len(self.text) >= _JOINED:
            self.join()

    def join(self) -> None:
        """Complete ``text``."""
        text, self.text = self.text, ""
        text += "".join(self._new)  # in place, as nobody else refers to it; under a debugger, Python copies it
        self.text = text
        self._new.clear()

    def __len__(self) -> int:
        return self._ends[-1] + len(self.after)

    def __getitem__(self, part: slice) -> bytes:
        start, stop, _ = part.indices(len(self))
        number = bisect_right(self._ends, start)
        found: list[memoryview] = []
        while start < stop:
            begin = self._ends[number - 1] if number else 0
            written = memoryview(self._part(number))[start - begin : stop - begin]
            found.append(written)
            start += len(written)
            number += 1
        return b"".join(found)

    def _part(self, number: int) -> Part:
        """One part of the payload: what stands before the text, a part of the text, or what stands after it."""
        if number == 0:
            return self.before
        if number == len(self._ends):
            return self.after
        if self._written[0] != number:
            written = orjson.dumps(self.text[self._characters[number - 1] : self._characters[number]])
            self._written = (number, memoryview(written)[1:-1])
        return self._written[1]

    def __bytes__(self) -> bytes:
        return self[:]


class TextGathering:
    """Assembles a payload from its pieces, as a LongText if it has such a text, else as bytes."""

    __slots__ = ("_long", "_rest", "_size_bytes", "_unread")

    def __init__(self, size_bytes: int) -> None:
        self._size_bytes = size_bytes
        self._long: LongText | None = None
        self._unread = b""
        """Received bytes of the text that have not been decoded yet."""
        self._rest: BytesIO | None = None
        """What follows the text, once that has ended."""

    def write(self, piece: Part) -> None:
        """Add the next piece."""
        if self._rest is not None:
            self._rest.write(piece)
        elif self._long is not None:
            if not self._read(self._long, piece):
                self._rest = BytesIO()
                self._rest.write(self._unread)
        else:
            opening = _OPENING.match(bytes(piece[:_HEAD]))
            if opening is not None:
                long = LongText(opening[1].decode(errors="replace"), opening[0])
                if self._read(long, piece[opening.end() :]):
                    self._long = long
                    return
            self._rest = BytesIO(bytes(self._size_bytes))  # the kernel allocates the memory as it is written
            self._rest.write(piece)

    def _read(self, long: LongText, piece: Part) -> bool:
        """Add a piece to the text. False if the text ends in it, or isn't as we would write it."""
        cut = _CUT.match(bytes(piece[-_TAIL:]))
        if cut is not None:
            end = max(len(piece) - _TAIL, 0) + cut.end()
            written = b"".join((b'"', self._unread, piece[:end], b'"'))
            text = _text(written)
            if text is not None:
                long.grow(text, len(written) - 2)
                self._unread = bytes(piece[end:])
                return True
        unread = b"".join((self._unread, piece))
        ending = _TEXT.match(unread)
        text = None if ending is None else _text(b'"%b"' % ending[0])
        if ending is not None and text is not None:
            long.grow(text, ending.end())
            unread = unread[ending.end() :]
        self._unread = unread
        return False

    def getvalue(self) -> MessagePayload:
        """The payload."""
        rest = self._unread if self._rest is None else self._rest.getvalue()
        if self._long is None:
            return rest
        self._long.join()
        self._long.after = rest
        return self._long


def _text(written: bytes) -> str | None:
    """The value of a JSON string. None if it isn't one, or if we would write it differently."""
    try:
        text: str = from_json(written)
        return text if b"\\" not in written or orjson.dumps(text) == written else None
    except (ValueError, TypeError):
        return None
