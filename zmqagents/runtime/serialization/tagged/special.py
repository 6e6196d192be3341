"""Shapes for values that pydantic's JSON would refuse or change."""

from __future__ import annotations

from typing import Any

from autogen_core import AgentId
from pydantic import SecretBytes

from zmqagents.runtime.serialization.names import class_key
from zmqagents.runtime.serialization.shape import Dumped, Shape, TypeTable, UnfitError, join, kind_of, split
from zmqagents.runtime.serialization.tagged.scalars import BytesShape, LeafShape
from zmqagents.runtime.serialization.walk import children

_BYTES = BytesShape(keyed=True)
_FALLBACK = "$fallback"


class AgentIdShape(Shape):
    """AutoGen's ``AgentId``, as ``{"type": ..., "key": ...}``."""

    key = class_key(AgentId)

    def accepts(self, value: Any) -> bool:
        return isinstance(value, AgentId)

    def dump(self, value: Any, *, binary: bool) -> Dumped:
        if not self.accepts(value):
            raise UnfitError(f"declared AgentId, holds {kind_of(value)}")
        return {"type": value.type, "key": value.key}, self.key

    def load(self, data: Any, table: TypeTable | None) -> Any:
        if type(data) is not dict or not all(isinstance(data.get(name), str) for name in ("type", "key")):
            raise UnfitError('expected {"type": ..., "key": ...}')
        return AgentId(data["type"], data["key"])


class SecretBytesShape(Shape):
    """``SecretBytes``: a string if it is UTF-8, as pydantic reads it, else ``{"base64": ...}`` with a key."""

    key = class_key(SecretBytes)

    def accepts(self, value: Any) -> bool:
        return isinstance(value, SecretBytes)

    def dump(self, value: Any, *, binary: bool) -> Dumped:
        if not self.accepts(value):
            raise UnfitError(f"declared SecretBytes, holds {kind_of(value)}")
        try:
            return value.get_secret_value().decode(), None
        except UnicodeDecodeError:
            return {"base64": _BYTES.dump(value.get_secret_value(), binary=False)[0]}, self.key

    def load(self, data: Any, table: TypeTable | None) -> Any:
        return SecretBytes(data.encode() if isinstance(data, str) else _BYTES.load(data["base64"], None))


class CheckedShape(Shape):
    """A composite type that is left to pydantic, such as a TypedDict, for the values that survive its round trip.

    Others are written by ``fallback``, or refused if there is none.
    """

    def __init__(self, leaf: LeafShape, fallback: Shape | None) -> None:
        self._leaf = leaf
        self._fallback = fallback
        self.key = leaf.key

    def exact(self, value: Any) -> bool:
        return not self._leaf.has_secrets and self._survives(value)

    def accepts(self, value: Any) -> bool:
        return self._leaf.accepts(value)

    def dump(self, value: Any, *, binary: bool) -> Dumped:
        if self._survives(value):
            return self._leaf.dump(value, binary=binary)
        if self._fallback is None:
            raise UnfitError(f"holds a {kind_of(value)} that JSON would change; use a dataclass, list, tuple or dict")
        data, table = self._fallback.dump(value, binary=binary)
        return data, join(None, {_FALLBACK: table})

    def load(self, data: Any, table: TypeTable | None) -> Any:
        _, tables = split(table)
        if self._fallback is not None and _FALLBACK in tables:
            return self._fallback.load(data, tables[_FALLBACK])
        return self._leaf.load(data, None)

    def _survives(self, value: Any) -> bool:
        try:
            return _equal(value, self._leaf.load(*self._leaf.dump(value, binary=False)))
        except (ValueError, TypeError):
            return False


class AnnotatedShape(Shape):
    """``Annotated[T, ...]`` in a model, written as T. The model applies the metadata when it validates the value."""

    def __init__(self, annotated: LeafShape, inner: Shape, *, has_serializer: bool) -> None:
        self._annotated = annotated
        self._inner = inner
        self._has_serializer = has_serializer
        self.key = annotated.key

    def exact(self, value: Any) -> bool:
        return not self._has_serializer and self._inner.exact(value)

    def accepts(self, value: Any) -> bool:
        return self._inner.accepts(value) or self._annotated.accepts(value)

    def dump(self, value: Any, *, binary: bool) -> Dumped:
        return self._inner.dump(value, binary=binary)

    def load(self, data: Any, table: TypeTable | None) -> Any:
        return self._inner.load(data, split(table)[1] or None)


def _equal(sent: Any, received: Any) -> bool:
    """Like ``==``, but objects that compare by identity, such as images, only need the same class."""
    if isinstance(sent, float) and sent - sent != 0:  # pydantic writes infinity and NaN as null
        return False
    inside, others = dict(children(sent)), dict(children(received))
    if not inside or isinstance(sent, (set, frozenset)):
        cls: Any = type(sent)
        return cls is type(received) if cls.__eq__ is object.__eq__ else bool(sent == received)
    if not (type(sent) is type(received) or sent == received) or inside.keys() != others.keys():
        return False
    return all(_equal(item, others[place]) for place, item in inside.items())
