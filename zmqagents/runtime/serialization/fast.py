"""Decides which dataclasses msgspec can read and write without our own code.

msgspec is several times faster than shapes, so it handles all flat dataclasses and most nested ones. It can't be used
if a class has to be called to be built (a pydantic dataclass, one with an InitVar, or one with its own ``__init__``),
if None replaces a missing value, or if msgspec would need a hook.
"""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Iterator
from typing import Any, get_origin

from msgspec import inspect, json

from zmqagents.runtime.serialization.annotations import admits_none, field_annotations, initvars

_NATIVE = (
    inspect.AnyType,
    inspect.NoneType,
    inspect.BoolType,
    inspect.IntType,
    inspect.FloatType,
    inspect.StrType,
    inspect.BytesType,
    inspect.DateTimeType,
    inspect.DateType,
    inspect.TimeType,
    inspect.TimeDeltaType,
    inspect.UUIDType,
    inspect.DecimalType,
    inspect.LiteralType,
)


def msgspec_reads(cls: type[Any]) -> bool:
    """Whether msgspec can handle a dataclass and everything in it."""
    try:
        root = inspect.type_info(cls)
        json.Decoder(cls)
    except (TypeError, ValueError, NameError, AttributeError, SyntaxError):  # raised by msgspec for an unsupported type
        return False
    return all(map(_is_simple, type_nodes(root)))


def type_nodes(root: Any) -> Iterator[Any]:
    """The type as msgspec describes it, and each type in it."""
    seen: set[int] = set()
    pending: list[Any] = [root]
    while pending:
        node = pending.pop()
        if id(node) not in seen:
            seen.add(id(node))
            yield node
            pending.extend(_children(node))


def _is_simple(node: Any) -> bool:
    if isinstance(node, inspect.DataclassType):
        return _is_plain_dataclass(get_origin(node.cls) or node.cls)
    if isinstance(node, inspect.EnumType):
        return not issubclass(node.cls, enum.Flag)
    containers = (inspect.CollectionType, inspect.TupleType, inspect.DictType, inspect.UnionType)
    return isinstance(node, (*_NATIVE, *containers))


def _is_plain_dataclass(cls: Any) -> bool:
    if hasattr(cls, "__pydantic_validator__"):
        return False
    if initvars(cls) or not cls.__dataclass_params__.init:
        return False
    if hasattr(cls, "__post_init__") and not all(field.init for field in dataclasses.fields(cls)):
        return False  # it would overwrite the fields that were sent
    hints = field_annotations(cls)
    return all(field.default is not None or admits_none(hints[field.name]) for field in dataclasses.fields(cls))


def _children(node: Any) -> Iterator[Any]:
    if isinstance(node, inspect.DataclassType):
        yield from (field.type for field in node.fields)
    elif isinstance(node, inspect.UnionType):
        yield from node.types
    elif isinstance(node, inspect.DictType):
        yield node.key_type
        yield node.value_type
    elif isinstance(node, inspect.TupleType):
        yield from node.item_types
    elif isinstance(node, inspect.CollectionType):
        yield node.item_type
