"""The file format of a backup: one JSON object a line, and marks that show whether any line is missing.

The first line also has ``"begin": {"format": 2}``, and the last one ``"end": {"lines": N}``. They are members rather
than lines of their own, so that a script finds a row in every line. An empty export is one line with only the marks.

The exports of release 0.1.0 have no marks, and count as complete.
"""

from __future__ import annotations

import codecs
import json
import os
import re
from collections.abc import AsyncIterator
from typing import Any, BinaryIO

import msgspec

from zmqagents._input import CONVERT_ADVICE, ENCODING
from zmqagents._platform.threads import in_daemon_thread
from zmqagents.cli.session import CommandError

FORMAT = 2
_READ_BYTES = 1 << 20
_NOT_TEXT = f"the file is not UTF-8 text, so it may be damaged or compressed. {CONVERT_ADVICE}"
_OTHER_FILES = {  # by their magic numbers
    rb"SQLite format 3\0": "an SQLite database: export it first, with `zmqagents state export --state sqlite:FILE`",
    rb"PGDMP|REDIS\d{4}": "a database's dump: restore it with that database's own tools",
    rb"PK\x03\x04|\x1f\x8b|\xfd7zXZ|BZh\d|\x28\xb5\x2f\xfd|7z\xbc\xaf|.{257}ustar *\0": (
        "an archive, or compressed: unpack it first"
    ),
}


async def marked(documents: AsyncIterator[dict[str, Any]]) -> AsyncIterator[str]:
    """Yield the lines of an export."""
    first = await anext(documents, None)
    latest = {**(first or {}), "begin": {"format": FORMAT}}  # held back, since the last line gets the end mark
    count = 1
    async for document in documents:
        yield json.dumps(latest) + "\n"
        latest = document
        count += 1
    yield json.dumps({**latest, "end": {"lines": count}}) + "\n"


class Marks:
    """Counts the lines and marks of a file, which may be sorted, or consist of several exports."""

    def __init__(self) -> None:
        self.lines = 0
        self._announced = 0
        """The number of lines that the end marks add up to."""
        self._unfinished = 0
        """Begin marks minus end marks."""

    def read(self, line: str) -> dict[str, Any] | None:
        """Count a line and return its object, or None if it has only marks.

        Raises ValueError, TypeError or KeyError.
        """
        document = json.loads(line)
        if not isinstance(document, dict) or len(document) == 0:
            raise TypeError("it is JSON of another kind, and not an object with an agent or a record")
        self.lines += 1
        if "begin" in document:
            self._unfinished += 1
            if msgspec.convert(document.pop("begin")["format"], int) > FORMAT:
                raise CommandError("a newer zmqagents wrote this export: upgrade to import it")
        if "end" in document:
            self._unfinished -= 1
            self._announced += msgspec.convert(document.pop("end")["lines"], int)
        return document or None

    @property
    def is_truncated(self) -> bool:
        """Whether an export lacks its end. One that lacks other lines was most likely filtered on purpose."""
        return self._unfinished > 0

    @property
    def missing(self) -> str:
        """What the file lacks; empty if nothing, or if it has no marks."""
        if self._unfinished:
            return "its last line" if self._unfinished > 0 else "its first line"
        missing = self._announced - self.lines
        return f"{missing:,} of its {self._announced:,} lines" if missing > 0 else ""


async def read_lines(file: BinaryIO, max_chars: int) -> AsyncIterator[tuple[int, str]]:
    """Yield the numbered lines that aren't blank.

    Raises CommandError for one that is too long, before it fills memory.
    """
    parts: list[str] = []
    number = 1
    length = 0
    async for text in _decoded(file):
        for index, part in enumerate(text.split("\n")):
            if index:  # a newline precedes this part, and ends the line so far
                if line := "".join(parts).strip():
                    yield number, line
                parts = []
                number += 1
                length = 0
            parts.append(part)
            length += len(part)
            if length > max_chars:
                raise CommandError(f"line {number} is longer than {max_chars:,} characters (see --max-line)")


async def _decoded(file: BinaryIO) -> AsyncIterator[str]:
    """Yield the file's text in chunks, and a final newline."""
    decoder = codecs.getincrementaldecoder(ENCODING)()
    chunk = await _read(file.fileno())
    for magic, what in _OTHER_FILES.items():
        if re.match(magic, chunk, re.DOTALL):
            raise CommandError(f"the file is no export, but {what}")
    try:
        while chunk:
            if b"\0" in chunk:  # UTF-16 without a byte order mark can be valid UTF-8
                raise CommandError(_NOT_TEXT)
            yield decoder.decode(chunk)
            chunk = await _read(file.fileno())
        yield decoder.decode(b"", final=True) + "\n"
    except UnicodeDecodeError:
        raise CommandError(_NOT_TEXT) from None


async def _read(descriptor: int) -> bytes:
    return await in_daemon_thread(lambda: os.read(descriptor, _READ_BYTES), "zmqagents-import")
