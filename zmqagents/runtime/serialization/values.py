"""Messages and responses without a class of their own: None, strings, numbers, bytes, lists, dictionaries.

AutoGen's in-process runtime lets handlers return these. They have reserved type names that all processes know, so
records don't list them.
"""

from __future__ import annotations

import math
from types import NoneType
from typing import Any

from msgspec import json

from zmqagents.protocol.wire.frames import Part
from zmqagents.runtime.serialization import content_types, json_text
from zmqagents.runtime.serialization.serializer import Serializer
from zmqagents.runtime.serialization.shape import UnfitError, kind_of
from zmqagents.runtime.serialization.tagged import compiler
from zmqagents.runtime.serialization.tagged.compiler import shape_of
from zmqagents.runtime.serialization.unset import unset_tree

NULL_NAME = "null"
_encode = json.Encoder().encode
_ANYTHING = shape_of(Any, in_model=False)

VALUE_NAMES: dict[type, str] = {
    NoneType: NULL_NAME,
    bool: "bool",
    int: "int",
    float: "float",
    str: "str",
    bytes: "bytes",
    list: "list",
    dict: "dict",
    tuple: "tuple",
}


class ValueSerializer(Serializer[Any]):
    """Serializes one kind of plain value. Raises KeyError for another class."""

    def __init__(self, cls: type, *, tagged: bool = False) -> None:
        self.cls = cls
        self.type_name = VALUE_NAMES[cls]
        self.data_content_type = content_types.JSON
        self.write = _encode
        self.read = json.Decoder(cls).decode
        if tagged:
            self.data_content_type = content_types.TAGGED_JSON
            self.write = _write_tagged
            self.read = self._read_tagged
        elif cls is float:
            self.write = _write_float
            self.read = _read_float
        elif cls is str:
            self.write = json_text.encode
            self.read = _read_str
        elif cls is bytes:
            self.data_content_type = content_types.OCTETS
            self.write = bytes
            self.read = bytes
        elif cls in {list, dict, tuple}:
            self.fits = _ANYTHING.exact

    def _read_tagged(self, payload: Part) -> Any:
        value = compiler.read(payload, _ANYTHING.load)
        if type(value) is not self.cls:
            raise UnfitError(f"expected {self.type_name}, got {kind_of(value)}")
        return value


def _read_str(payload: Part) -> str:
    value = json_text.decode(payload)
    if type(value) is not str:
        raise UnfitError(f"expected str, got {kind_of(value)}")
    return value


def _write_float(value: float) -> bytes:
    return _encode(value if math.isfinite(value) else repr(value))


_read_number = json.Decoder(float | str).decode


def _read_float(payload: Part) -> float:
    return float(_read_number(payload))


def _write_tagged(value: Any) -> bytes:
    return compiler.write(*_ANYTHING.dump(value, binary=False), unset_tree(value))


VALUE_SERIALIZERS: dict[type, tuple[ValueSerializer, ...]] = {
    cls: (ValueSerializer(cls), ValueSerializer(cls, tagged=True))
    if cls in {list, dict, tuple}
    else (ValueSerializer(cls),)
    for cls in VALUE_NAMES
}
