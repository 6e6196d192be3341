"""The fields of a dataclass whose values may contradict their annotations (SPEC.md section 8.7).

Plain data is written as it is. Any other value is written as its field declares, or else as if that declared ``Any``.

The type table of such a message has the key ``UNCHECKED``, which a reader without support refuses. With a content type
of its own, an event that is redirected to such a reader would reach its agent as an ``UnknownPayload``, and be ignored.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from zmqagents.runtime.serialization.shape import Dumped, Shape, TypeTable, UnfitError, split

UNCHECKED = "$unchecked"

_DECLARED = "declared"
_ANY = "any"


class UncheckedShape(Shape):
    """A field that may hold anything. Its type table says which of the two shapes has written it."""

    def __init__(self, declared: Shape, anything: Shape) -> None:
        self._declared = declared
        self._anything = anything

    def accepts(self, value: Any) -> bool:
        return True

    def convert(self, value: Any) -> Any:
        return self._declared.convert(value)

    def dump(self, value: Any, *, binary: bool) -> Dumped:
        if not self._anything.exact(value) and self._declared.accepts(value):
            with suppress(UnfitError):  # a part of it may still contradict the annotation
                data, table = self._declared.dump(value, binary=binary)
                return data, {_DECLARED: table}
        data, table = self._anything.dump(value, binary=binary)
        return data, None if table is None else {_ANY: table}

    def load(self, data: Any, table: TypeTable | None) -> Any:
        _, tables = split(table)
        if _DECLARED in tables:
            return self._declared.load(data, tables[_DECLARED])
        return self._anything.load(data, tables.get(_ANY))
