"""The strings that msgspec's JSON doesn't suit: those with lone surrogates, and those of many megabytes.

A lone surrogate, such as half an emoji from a truncated string, has an escape in JSON, but msgspec refuses that. In
``encode`` and ``decode``, the standard library, which is slower, takes over then.
"""

from __future__ import annotations

import json
import re
from bisect import bisect_right
from io import BytesIO
from typing import Any

import msgspec
import orjson
from pydantic_core import from_json

from zmqagents.protocol.wire.codec import to_base_type
from zmqagents.protocol.wire.frames import MessagePayload, Part
from zmqagents.runtime.serialization.annotations import find

_encode = msgspec.json.Encoder().encode
_ESCAPED_SURROGATE = re.compile(rb"\\u[dD][89a-fA-F]")
_SURROGATE_PAIR = re.compile("[\ud800-\udbff][\udc00-\udfff]")


def encode(data: Any) -> bytes:
    """Encode JSON. Raises UnicodeEncodeError for two surrogates that a reader would merge into one character."""
    try:
        return _encode(data)
    except UnicodeEncodeError:
        if find(data, lambda item: isinstance(item, str) and _SURROGATE_PAIR.search(item)) is not None:
            raise
        return json.dumps(data, separators=(",", ":"), allow_nan=False, default=_parsed).encode()


def _parsed(raw: Any) -> Any:
    if type(raw) is not msgspec.Raw:
        raise TypeError(f"{type(raw).__name__} has no JSON representation")
    return msgspec.json.decode(raw)


def encode_record(data: Any) -> bytes:
    """Encode one of the runtime's own records, whose ids and names may be of subclasses of ``str``.

    An application's values go through ``encode``, which never changes a class.
    """
    try:
        return encode(data)
    except TypeError:
        return encode(msgspec.to_builtins(data, enc_hook=to_base_type))


def decode(payload: Part) -> Any:
    """Decode JSON. Raises ValueError or RecursionError."""
    try:
        return msgspec.json.decode(payload)
    except msgspec.DecodeError:
        if not _ESCAPED_SURROGATE.search(payload):
            raise
        return json.loads(bytes(payload))


# -- very long text ------------------------------------------------------------------------------------------------
# A JSON object with one text of many megabytes, which is never written or read as a whole.
#
# Allocating 100 MiB takes the kernel some 70 ms, during which the event loop would block: once for the JSON and once
# for the text, at each end. So the sender writes the text in fragments, as they are sent, and the receiver reads each
# fragment as it arrives. The text grows in place, and the JSON is never retained.
#
# If something else arrives in place of such a text, it is preserved: the bytes are always those that were sent.

_SLICE_CHARS = 1 << 18
"""Characters that are written at a time: about one fragment."""

_JOIN_CHARS = 1 << 20
"""Characters that are added to the text at a time."""

_HEAD_BYTES = 4 * 1024
"""The number of bytes within which the text has to start."""

_TAIL_BYTES = 64
"""Bytes at the end of a fragment that must contain a position where it can be split."""

_VALUE = rb'(?:"(?:[^"\\]|\\.)*"|[^"\[\]{},]*)'
_OPENING = re.compile(rb'\{(?:"[^"\\]*":' + _VALUE + rb',)*"([^"\\]*)":"', re.DOTALL)
"""The object up to the text: its name, after scalar members only."""

_CUT = re.compile(rb".*(?:[^\\](?=\\)|[^\\]{6}(?=[^\x80-\xbf]))", re.DOTALL)
"""A pattern that matches up to the last position that splits neither an escape nor a character."""

_TEXT = re.compile(rb'[^"\\]*(?:\\.[^"\\]*)*', re.DOTALL)


class LongText:
    """The payload: ``before``, the text as JSON, ``after``. Slices are written on demand."""

    __slots__ = ("_char_ends", "_ends", "_last_written", "_pending", "after", "before", "name", "text")

    def __init__(self, name: str, before: bytes, text: str = "", after: bytes = b"") -> None:
        """Wrap the text of the member ``name``. Raises TypeError if JSON can't represent ``text``."""
        self.name = name
        self.before = before
        self.text = ""
        self._pending: list[str] = []
        """Texts that have not been added yet."""
        self.after = after
        self._char_ends = [0]
        """Where each part of the text ends and the next starts."""
        self._ends = [len(before)]
        """The offsets in the payload that correspond to ``_char_ends``."""
        self._last_written: tuple[int, Part] = (0, b"")
        """The part of the text that was written last."""
        for start in range(0, len(text), _SLICE_CHARS):
            written = orjson.dumps(text[start : start + _SLICE_CHARS])
            self._add(min(start + _SLICE_CHARS, len(text)), len(written) - 2)
        self.text = text

    def _add(self, characters: int, size_bytes: int) -> None:
        self._char_ends.append(characters)
        self._ends.append(self._ends[-1] + size_bytes)

    def append(self, more: str, size_bytes: int) -> None:
        """Add to the text; ``size_bytes`` is its size in JSON. ``text`` is complete after ``join``."""
        self._pending.append(more)
        self._add(self._char_ends[-1] + len(more), size_bytes)
        if self._char_ends[-1] - len(self.text) >= _JOIN_CHARS:
            self.join()

    def join(self) -> None:
        """Complete ``text``."""
        text = self.text
        self.text = ""
        text += "".join(self._pending)  # in place, as this is the only reference; under a debugger, Python copies it
        self.text = text
        self._pending.clear()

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
        """Return one part of the payload: the JSON before the text, a slice of the text, or the JSON after it."""
        if number == 0:
            return self.before
        if number == len(self._ends):
            return self.after
        if self._last_written[0] != number:
            written = orjson.dumps(self.text[self._char_ends[number - 1] : self._char_ends[number]])
            self._last_written = (number, memoryview(written)[1:-1])
        return self._last_written[1]

    def __bytes__(self) -> bytes:
        return self[:]


class TextAssembler:
    """Assembles a payload from its fragments, as a LongText if it has such a text, else as bytes."""

    __slots__ = ("_long", "_rest", "_size_bytes", "_unread")

    def __init__(self, size_bytes: int) -> None:
        self._size_bytes = size_bytes
        self._long: LongText | None = None
        self._unread = b""
        """Received bytes of the text that have not been decoded yet."""
        self._rest: BytesIO | None = None
        """What follows the text, once that has ended."""

    def write(self, fragment: Part) -> None:
        """Add the next fragment."""
        if self._rest is not None:
            self._rest.write(fragment)
        elif self._long is not None:
            if not self._read(self._long, fragment):
                self._rest = BytesIO()
                self._rest.write(self._unread)
        else:
            opening = _OPENING.match(bytes(fragment[:_HEAD_BYTES]))
            if opening is not None:
                long = LongText(opening[1].decode(errors="replace"), opening[0])
                if self._read(long, fragment[opening.end() :]):
                    self._long = long
                    return
            self._rest = BytesIO(bytes(self._size_bytes))  # the kernel allocates the memory as it is written
            self._rest.write(fragment)

    def _read(self, long: LongText, fragment: Part) -> bool:
        """Add a fragment to the text. False if the text ends in it, or isn't as we would write it."""
        cut = _CUT.match(bytes(fragment[-_TAIL_BYTES:]))
        if cut is not None:
            end = max(len(fragment) - _TAIL_BYTES, 0) + cut.end()
            written = b"".join((b'"', self._unread, fragment[:end], b'"'))
            text = _text(written)
            if text is not None:
                long.append(text, len(written) - 2)
                self._unread = bytes(fragment[end:])
                return True
        unread = b"".join((self._unread, fragment))
        ending = _TEXT.match(unread)
        text = None if ending is None else _text(b'"%b"' % ending[0])
        if ending is not None and text is not None:
            long.append(text, ending.end())
            unread = unread[ending.end() :]
        self._unread = unread
        return False

    def getvalue(self) -> MessagePayload:
        """Return the assembled payload."""
        rest = self._unread if self._rest is None else self._rest.getvalue()
        if self._long is None:
            return rest
        self._long.join()
        self._long.after = rest
        return self._long


def _text(written: bytes) -> str | None:
    """Return the value of a JSON string. None if it isn't one, or if we would write it differently."""
    try:
        text: str = from_json(written)
        if b"\\" not in written or orjson.dumps(text) == written:
            return text
        return None
    except ValueError, TypeError:
        return None
