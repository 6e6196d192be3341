"""Fast paths for JSON: simple dataclasses, and long strings."""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Callable, Iterator
from typing import Any, get_origin

import orjson
from msgspec import convert, inspect, json, to_builtins
from pydantic_core import from_json

from zmqagents.protocol.wire.frames import Part
from zmqagents.runtime.serialization.annotations import admits_none, field_annotations, initvars, reachable
from zmqagents.runtime.serialization.json_text import LongText

# -- dataclasses that msgspec can read and write by itself ---------------------------------------------------------
# msgspec is several times faster than shapes, so it handles all flat dataclasses and most nested ones. It can't be used
# if a class has to be called to be built (a pydantic dataclass, one with an InitVar, or one with its own ``__init__``),
# if None replaces a missing value, or if msgspec would need a hook.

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
    """Return whether msgspec can handle a dataclass and everything in it."""
    try:
        root = inspect.type_info(cls)
        json.Decoder(cls)
    except TypeError, ValueError, NameError, AttributeError, SyntaxError:  # raised by msgspec for an unsupported type
        return False
    except RecursionError:  # a recursive `type` statement
        return False
    return all(map(_is_simple, reachable(root, _children)))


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


# -- long strings, which msgspec processes byte by byte ------------------------------------------------------------
# **Writing.** orjson writes a long text of the message itself, and msgspec all else. From ``LONG`` on, the text isn't
# written at once, but as it is sent (``LongText``).
#
# **Reading.** ``pydantic_core.from_json`` reads the JSON, and msgspec checks and builds the message. That is faster for
# ASCII, but slower for other strings, so a sample of the payload decides. It is only used for classes whose annotations
# contain nothing that the two read differently, such as floats. If it fails, msgspec reads the payload or raises the
# right error. One difference remains: of a duplicate key, only the last value is checked.

LARGE = 32 * 1024
"""The size, of a text in characters or of a payload in bytes, from which this is tried."""

LONG = 2 << 20
"""The number of characters from which a text is encoded separately; all such messages are fragmented."""

_SLICE = 1 << 18
"""Characters that orjson writes at a time. It reserves up to 16 times their number, and fresh memory is slow."""

_SAMPLE = 256
"""Bytes in the middle of a payload. They most likely contain a quotation mark unless the payload is one long text."""

_PARSED_IDENTICALLY = (
    inspect.StrType, inspect.IntType, inspect.BoolType, inspect.NoneType,
    inspect.DataclassType, inspect.UnionType, inspect.ListType, inspect.DictType,
)  # fmt: skip


def writer(cls: type[Any], encode: Callable[[Any], bytes]) -> Callable[[Any], bytes | LongText]:
    """Return a function that writes instances of a dataclass like ``encode``, msgspec's own."""
    texts = _text_names(cls)

    def write(message: Any) -> bytes | LongText:
        for name in texts:
            text = getattr(message, name, None)
            if type(text) is str and len(text) >= LARGE:
                try:
                    return _write_text(to_builtins(message, str_keys=True), name, encode)
                except TypeError, KeyError:  # msgspec has no such text, or raises the right error
                    break
        return encode(message)

    return write


def _write_text(fields: dict[str, Any], name: str, encode: Callable[[Any], bytes]) -> bytes | LongText:
    """Write the JSON object with these members, one of them a large text.

    Raises KeyError if it isn't there, TypeError if orjson can't write it.
    """
    text = fields[name]
    names = list(fields)
    before = encode({each: fields[each] for each in names[: names.index(name)]} | {name: ""})[:-2]
    after = encode({**fields, name: ""})[len(before) :]
    if len(text) < LONG:
        slices = [text[start : start + _SLICE] for start in range(0, len(text), _SLICE)]
        return b"".join((before, *[memoryview(orjson.dumps(each))[1:-1] for each in slices], after))
    return LongText(name, before, text, after)


def reader(cls: type[Any], decode: Callable[[Part], Any]) -> Callable[[Part], Any]:
    """Return a function that reads instances of a dataclass like ``decode``, msgspec's own."""
    is_supported = all(isinstance(node, _PARSED_IDENTICALLY) for node in reachable(inspect.type_info(cls), _children))
    return TextReader(cls, decode) if is_supported and _text_names(cls) else decode


class TextReader:
    """Reads instances of a dataclass, also from a LongText."""

    __slots__ = ("_cls", "read_small")

    def __init__(self, cls: type[Any], decode: Callable[[Part], Any]) -> None:
        self._cls = cls
        self.read_small = decode
        """The decoder for payloads below LARGE."""

    def __call__(self, payload: Part) -> Any:
        if len(payload) >= LARGE and _looks_like_text(payload):
            try:
                return self._build(from_json(bytes(payload), allow_inf_nan=False))
            except ValueError:
                pass
        return self.read_small(payload)

    def read_long(self, payload: LongText) -> Any:
        """Return the message of a LongText, as a call with the payload's bytes would return it."""
        before = payload.before + b'"}'
        after = payload.after
        try:
            rest = from_json(b"{" + after.removeprefix(b'",'), allow_inf_nan=False) if after != b'"}' else {}
            return self._build({**from_json(before, allow_inf_nan=False), payload.name: payload.text, **rest})
        except ValueError:
            return self.read_small(bytes(payload))

    def _build(self, value: Any) -> Any:
        return convert(value, self._cls, str_keys=True)


def _looks_like_text(payload: Part) -> bool:
    middle = len(payload) // 2
    sample = bytes(payload[middle : middle + _SAMPLE])
    return sample.isascii() and b'"' not in sample


def _text_names(cls: type[Any]) -> tuple[str, ...]:
    """Return the fields that may hold a text."""
    info = inspect.type_info(cls)
    fields = info.fields if isinstance(info, inspect.DataclassType) else ()
    return tuple(field.name for field in fields if inspect.StrType() in (field.type, *getattr(field.type, "types", ())))
