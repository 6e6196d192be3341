"""Arrays in PostgreSQL's binary format. psycopg inspects each item of a list for its type, which dominates a commit."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from typing import Any

from psycopg.adapt import Dumper
from psycopg.pq import Format

_TYPE_IDS = {bytes: 17, int: 20}  # bytea, bigint
_header = struct.Struct("!5i").pack  # dimensions, may have nulls, type, length, first index
_length = struct.Struct("!i").pack
_number = struct.Struct("!iq").pack
_NULL = _length(-1)


class Array:
    """A ``bytea[]`` or a ``bigint[]``; items may be None."""

    def __init__(self, kind: type, items: Sequence[Any]) -> None:
        if kind is int:
            parts = [_NULL if item is None else _number(8, item) for item in items]
        else:
            parts = [_NULL if item is None else _length(len(item)) + item for item in items]
        self.encoded = b"".join([_header(1, 1, _TYPE_IDS[kind], len(items), 1), *parts])


class ArrayDumper(Dumper):
    """Passes an ``Array`` as a parameter. The server infers its type from the statement."""

    format = Format.BINARY

    def dump(self, obj: Array) -> bytes:
        """As in ``Dumper``."""
        return obj.encoded


def text_array(texts: Iterable[str]) -> Array:
    """The texts in UTF-8."""
    return Array(bytes, [text.encode() for text in texts])


def columns(rows: Sequence[tuple[Any, ...]], *kinds: type) -> list[Array]:
    """One array for each column."""
    return list(map(Array, kinds, zip(*rows, strict=True) if rows else [()] * len(kinds)))
