"""Shapes of lists, tuples, sets and dictionaries."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import fields, is_dataclass
from itertools import count, repeat
from typing import Any

from msgspec import json

from zmqagents.runtime.serialization.shape import (
    Dumped,
    Shape,
    TypeTable,
    UnfitError,
    dump_parts,
    join,
    kind_of,
    split,
)
from zmqagents.runtime.serialization.tagged.scalars import NativeShape

KINDS: dict[str, type] = {
    "builtins:list": list,
    "builtins:tuple": tuple,
    "builtins:set": set,
    "builtins:frozenset": frozenset,
}
KIND_KEYS: dict[type, str] = {cls: key for key, cls in KINDS.items()}
DICT_KEY = "builtins:dict"


class ArrayShape(Shape):
    """A list, tuple or set. ``kind`` is the class to build if the type table names none.

    ``items``: the shape of every item, or, for a tuple of that length, one for each. ``abstract``: the annotation
    (``Sequence[...]``) doesn't determine the class.
    """

    def __init__(self, kind: type, items: Shape | tuple[Shape, ...], *, abstract: bool = False) -> None:
        self._items = items
        self._abstract = abstract
        self.kind = kind
        self.key = KIND_KEYS[kind]
        self.closed = not abstract and all(item.closed for item in (items if isinstance(items, tuple) else (items,)))

    def exact(self, value: Any) -> bool:
        items: Any = value
        if type(value) is not self.kind:
            return False
        if not isinstance(self._items, tuple):
            return _all_exact(self._items, items)
        return self._has_length(items) and all(map(_exact, self._items, items))

    def key_of(self, value: Any) -> str:
        return next((key for key, cls in KINDS.items() if isinstance(value, cls)), self.key)

    def claims(self, key: str) -> bool:
        return key in KINDS if self._abstract else key == self.key

    def accepts(self, value: Any) -> bool:
        if not self._abstract:
            return isinstance(value, self.kind) and self._has_length(value)
        return _is_array(value)

    def dump(self, value: Any, *, binary: bool) -> Dumped:
        if not _is_array(value) or not self._has_length(value):
            raise UnfitError(f"declared {self}, holds {kind_of(value)}")
        data, tables = dump_parts(zip(count(), self._shapes(), value), binary=binary, place="[{}]")
        key = self.key_of(value)
        return list(data.values()), join(None if key == self.key else key, tables)

    def load(self, data: Any, table: TypeTable | None) -> Any:
        key, tables = split(table)
        kind = self.kind if key is None else KINDS.get(key)
        if kind is None:
            raise UnfitError(f"a {key} is not allowed here")
        if type(data) is not list or not self._has_length(data):
            raise UnfitError(f"expected {self} as a list, got {kind_of(data)}")
        if not tables:
            return kind([shape.load(item, None) for shape, item in zip(self._shapes(), data, strict=False)])
        parts = zip(count(), self._shapes(), data, strict=False)
        return kind([shape.load(item, tables.get(str(index))) for index, shape, item in parts])

    def convert(self, value: Any) -> Any:
        is_collection = isinstance(value, Collection) and not isinstance(value, (str, bytes, bytearray, Mapping))
        if not is_collection or not self._has_length(value):
            return value
        return KINDS[self.key_of(value)](
            shape.convert(item) for shape, item in zip(self._shapes(), value, strict=False)
        )

    def _has_length(self, value: Any) -> bool:
        return not isinstance(self._items, tuple) or len(value) == len(self._items)

    def _shapes(self) -> Iterable[Shape]:
        """One for each item."""
        return self._items if isinstance(self._items, tuple) else repeat(self._items)

    def __str__(self) -> str:
        return self.kind.__name__ + (f" of {len(self._items)}" if isinstance(self._items, tuple) else "")


class DictShape(Shape):
    """A dictionary: a JSON object if the keys are strings or integers, else a list of pairs, with a key."""

    key = DICT_KEY

    def __init__(self, key: Shape, value: Shape, kind: type = dict) -> None:
        self._key = key
        self._value = value
        self._kind = kind
        # The class that all keys need for a JSON object.
        self._plain_keys: type | None = str
        if isinstance(key, NativeShape):
            self._plain_keys = key.cls if key.cls in {str, int} else None
        elif key.closed:
            self._plain_keys = None
        self.closed = value.closed and isinstance(key, NativeShape) and self._plain_keys is not None
        self._pairs = ArrayShape(list, ArrayShape(tuple, (key, value)))

    def exact(self, value: Any) -> bool:
        items: Any = value
        if type(value) is not self._kind or not self._has_plain_keys(items):
            return False
        return _all_exact(self._value, items.values())

    def accepts(self, value: Any) -> bool:
        return isinstance(value, Mapping)

    def dump(self, value: Any, *, binary: bool) -> Dumped:
        if not self.accepts(value):
            raise UnfitError(f"declared {self._kind.__name__}, holds {kind_of(value)}")
        if not self._has_plain_keys(value):
            data, table = self._pairs.dump(list(value.items()), binary=binary)
            return data, join(DICT_KEY, split(table)[1])
        parts = ((str(name), self._value, item) for name, item in value.items())
        data, tables = dump_parts(parts, binary=binary, place="[{!r}]")
        return data, join(None, tables)

    def load(self, data: Any, table: TypeTable | None) -> Any:
        key, tables = split(table)
        if key not in {None, DICT_KEY}:
            raise UnfitError(f"a {key} is not allowed here")
        if type(data) is list:
            return self._kind(self._pairs.load(data, tables))
        if type(data) is not dict:
            raise UnfitError(f"expected an object, got {kind_of(data)}")
        loaded = {self._load_name(name): self._value.load(item, tables.get(name)) for name, item in data.items()}
        return loaded if self._kind is dict else self._kind(loaded)

    def convert(self, value: Any) -> Any:
        if is_dataclass(value):
            value = {field.name: getattr(value, field.name) for field in fields(value)}
        if not self.accepts(value):
            return value
        converted = {self._convert_key(key): self._value.convert(item) for key, item in value.items()}
        if len(converted) < len(value):
            raise UnfitError("two keys would become one")
        return converted

    def _convert_key(self, key: Any) -> Any:
        try:
            return self._key.convert(key)
        except ValueError:  # the keys of a JSON object are strings: 7 becomes "7", and "7" is read as 7
            [text] = json.decode(json.encode({key: None}))
            if isinstance(self._key, NativeShape) and self._key.cls is str:
                return text
            return self._key.convert(json.decode(text))

    def _has_plain_keys(self, value: Mapping[Any, Any]) -> bool:
        return {self._plain_keys}.issuperset(map(type, value))

    def _load_name(self, name: Any) -> Any:
        if self._plain_keys is str and type(name) is not str:  # JSON has no others; MessagePack and CBOR do
            raise UnfitError("expected text as every key")
        if self._plain_keys is int and isinstance(name, str):
            return int(name)
        return name if self._plain_keys is str else self._key.load(name, None)


def _is_array(value: Any) -> bool:
    return isinstance(value, (list, tuple, set, frozenset))


def _all_exact(shape: Shape, items: Iterable[Any]) -> bool:
    if isinstance(shape, NativeShape):  # without a call for each item
        return {shape.cls}.issuperset(map(type, items))
    return all(map(shape.exact, items))


def _exact(shape: Shape, item: Any) -> bool:
    return shape.exact(item)
