"""Plain JSON from and to programs that don't have the Python class: C#, HTTP clients and the command line.

Their JSON follows SPEC.md section 8.7, where bytes are Base64 and a number has all its digits. Pydantic's own JSON,
which AutoGen's workers write and stores may hold, has bytes as text. Nothing in a value shows which of the two it is.
So a payload of the first kind is *marked* with a trailing tab where it enters a Python process. The mark stays with it
in a store or on its way to another process, and every JSON parser skips it.

A content type of its own was rejected, since a process that doesn't know it could not read a stored message.
"""

from __future__ import annotations

import dataclasses
import json
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from decimal import Decimal
from functools import lru_cache, partial
from typing import Any, cast

from pydantic import BaseModel, PlainSerializer, RootModel, WrapSerializer
from pydantic_core import to_json
from typing_extensions import is_typeddict

from zmqagents.protocol.wire.frames import Part
from zmqagents.runtime.serialization import content_types
from zmqagents.runtime.serialization.annotations import children, mentions
from zmqagents.runtime.serialization.content_types import FOREIGN_MARK
from zmqagents.runtime.serialization.foreign_data import Corrector, corrected, is_long, metadata_in
from zmqagents.runtime.serialization.iterators import make_rereadable
from zmqagents.runtime.serialization.json_codecs import JsonSerializer
from zmqagents.runtime.serialization.json_text import LongText
from zmqagents.runtime.serialization.plain_data import is_plain_json
from zmqagents.runtime.serialization.pydantic_models import SECRETS, dump_revealed, has_serializer, holds_secret
from zmqagents.runtime.serialization.shape import UnfitError, python_scalar
from zmqagents.runtime.serialization.tagged.instances import plain_value
from zmqagents.runtime.serialization.tagged.scalars import BytesShape

# -- reading -------------------------------------------------------------------------------------------------------


_BYTES = BytesShape(keyed=False)


def _from_base64(text: str) -> bytes:
    try:
        return cast("bytes", _BYTES.load(text.replace("-", "+").replace("_", "/"), None))
    except ValueError:
        raise ValueError('expected Base64: for text, declare str, or give the model val_json_bytes="utf8"') from None


_CORRECTOR = Corrector(_from_base64, in_dataclasses=False)


class ForeignReader:
    """Reads a class that has decimals, a model's bytes, or a field such as ``address_line_1``."""

    def __init__(self, serializer: JsonSerializer[Any]) -> None:
        self._serializer = serializer

    def __call__(self, payload: Part) -> Any:
        if payload[-1:] == FOREIGN_MARK:
            text = bytes(payload)
            corrections = _CORRECTOR.corrections(self._serializer.cls, json.loads(text, parse_float=Decimal))
            if corrections:
                return self._serializer.build(corrected(json.loads(text), corrections))
        return self._serializer.read(payload)


def reader_of(serializer: JsonSerializer[Any]) -> Callable[[Part], Any]:
    """Return a class's reader of plain JSON, marked or not. Most classes keep the serializer's own."""
    return ForeignReader(serializer) if _CORRECTOR.concerns(serializer.cls, with_decimals=True) else serializer.read


def parse_exactly(payload: bytes) -> Any:
    """Parse JSON to show it. A number that a float would round becomes a string. Raises ValueError."""

    def number(digits: str) -> float | str:
        value = float(digits)
        return digits if math.isinf(value) or (value and is_long(Decimal(digits))) else value

    return json.loads(payload, parse_float=number)


# -- writing -------------------------------------------------------------------------------------------------------


def finite_writer(write: Callable[[Any], bytes | LongText]) -> Callable[[Any], bytes]:
    """Make a writer of plain JSON refuse infinity and NaN, which it would turn into null or a string."""

    def write_finite(message: Any) -> bytes:
        payload = bytes(write(message))
        if b"null" in payload or b'inf"' in payload or b'"nan"' in payload:  # which saves most messages the search
            _check_finite(message)
        return payload

    return write_finite


def needs_base64(message: Any, readable: Sequence[str]) -> bool:
    """Return whether a receiver of plain JSON expects Base64 where pydantic would write the message's bytes as text."""
    if not _may_hold_bytes(message.__class__) or tuple(readable) == content_types.OF_AUTOGEN:
        return False
    return _holds_bytes(make_rereadable(message))


def write_base64(message: Any) -> bytes:
    """Write a message that ``needs_base64``. It is marked, since a Python process may read it from a store."""
    _check_finite(message)
    return to_json(_with_base64(message), inf_nan_mode="strings", fallback=plain_value) + FOREIGN_MARK


def _check_finite(message: Any) -> None:
    path = _find(message, _is_not_finite, "ser_json_inf_nan")
    if path is not None:
        advice = 'send None, or use a model with ser_json_inf_nan="strings"'
        raise UnfitError(f"{'.'.join(path)}: the receiver reads plain JSON, which has no infinity or NaN: {advice}")


def _is_not_finite(value: Any) -> bool:
    value = python_scalar(value)
    return isinstance(value, float) and not math.isfinite(value)


@lru_cache(maxsize=4096)
def _may_hold_bytes(cls: Any) -> bool:
    """Return whether pydantic writes the class or a dictionary in it, and may meet bytes there."""
    is_pydantics = issubclass(cls, BaseModel) or mentions(cls, is_typeddict)
    return is_pydantics and mentions(cls, lambda one: one in (bytes, Any, object, dict))


def _holds_bytes(value: Any, *, is_set: bool = False) -> bool:
    return _find(value, lambda item: isinstance(item, (bytes, bytearray)), "ser_json_bytes", is_set=is_set) is not None


def _find(value: Any, matches: Callable[[Any], bool], setting: str, *, is_set: bool = False) -> list[str] | None:
    """Return the path to a matching value, unless its model has chosen its form with ``setting`` or a serializer."""
    if is_plain_json(value):
        return None
    if matches(value):
        return None if is_set else []
    if isinstance(value, BaseModel):
        is_set = setting in value.model_config
    for key, child in _members(value):
        path = _find(child, matches, setting, is_set=is_set)
        if path is not None:
            is_field = isinstance(key, str) and not isinstance(value, Mapping)
            return [key if is_field else f"[{key!r:.80}]", *path]
    return None


def _members(value: Any) -> Iterable[tuple[Any, Any]]:
    """Return the ``children``, without those that a model's own serializers write."""
    if not isinstance(value, BaseModel):
        return children(value)
    if value.__pydantic_decorators__.model_serializers:
        return ()
    custom = _custom_fields(value.__class__)
    return [(name, child) for name, child in children(value) if name not in custom]


@lru_cache(maxsize=4096)
def _custom_fields(cls: Any) -> set[str]:
    return {
        name
        for name, info in cls.model_fields.items()
        if has_serializer(cls, name)
        or any(isinstance(one, (PlainSerializer, WrapSerializer)) for one in metadata_in(info.annotation))
    }


def _with_base64(value: Any) -> Any:
    """Return what pydantic can write, with bytes as Base64, and models and secrets as plain data."""
    if isinstance(value, (bytes, bytearray)):
        import pybase64  # noqa: PLC0415 - most processes never need it

        return pybase64.b64encode_as_string(value)
    if isinstance(value, BaseModel):
        return _model_with_base64(value)
    if isinstance(value, SECRETS):
        return value.get_secret_value()
    members = {} if is_plain_json(value) else {key: _with_base64(child) for key, child in children(value)}
    if not members:
        return value
    return members if isinstance(value, Mapping) or dataclasses.is_dataclass(value) else list(members.values())


def _model_with_base64(model: BaseModel) -> Any:
    """Let pydantic dump all fields without bytes. It has no argument for their form, and fails unless they are text."""
    cls = type(model)
    is_set = "ser_json_bytes" in cls.model_config
    fields = {name: _with_base64(child) for name, child in _members(model) if _holds_bytes(child, is_set=is_set)}
    if fields and isinstance(model, RootModel):
        return fields["root"]
    dump = partial(model.model_dump, exclude=set(fields) or None, warnings=False, fallback=plain_value)
    data = dump_revealed(dump, has_secrets=holds_secret(model))
    for name, member in fields.items():
        info = cls.model_fields.get(name) if cls.model_config.get("serialize_by_alias") else None
        data[getattr(info, "serialization_alias", None) or name] = member
    if cls.model_config.get("ser_json_inf_nan") == "null":  # a dump has floats as they are
        return json.loads(to_json(data, inf_nan_mode="null", fallback=plain_value))
    return data
