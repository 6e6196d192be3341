"""Warns where plain JSON from or to another language changes a value without an error.

Python peers never meet these cases, since they share their classes and exchange tagged JSON where plain JSON would lose
something. The JSON itself can't be corrected: it is what AutoGen writes and reads, and HTTP clients rely on it. Only
this side knows from its class that a value is affected, so it names the field and the way out, once.
"""

from __future__ import annotations

import base64
import dataclasses
import math
import re
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from functools import partial
from typing import Any, TypeAlias

from pydantic import BaseModel

from zmqagents._logging import Log
from zmqagents.protocol.wire.frames import Part
from zmqagents.runtime.serialization.annotations import find, mentions, objects_in, reachable
from zmqagents.runtime.serialization.json_text import LongText

logger = Log()

_Check: TypeAlias = Callable[[Any, bytes], None]
"""Compares a message with its payload."""

_SAMPLE_BYTES = 48  # enough of a value to recognise it in a payload, and whole groups of Base64
_MANY_FLOATS = 32  # reading so many takes longer than searching a small message
_BASE64 = re.compile(rb"[A-Za-z0-9+/]+={0,2}")
_LONG_NUMBER = re.compile(rb"[:,\[]\s*(-?(?=[\d.]{17})\d+\.\d+)")  # a float keeps 15 digits
_QUOTED_NUMBER = re.compile(rb'"([-\d][-+.\dE]*)"')
_NAMED_FLOAT = re.compile(rb'"-?(Infinity|NaN|inf|nan)"')
_BEFORE_DIGIT = re.compile(r"(?<=[a-z])_(?=\d)")
_FIELD_PROBLEM = "the field %s of a message of class %s %s"
_BYTES_ADVICE = 'give the model ser_json_bytes="base64" and val_json_bytes="base64"'


def checked_writer(cls: type[Any], write: Callable[[Any], bytes | LongText]) -> Callable[[Any], bytes | LongText]:
    """Add the warnings to a writer of plain JSON, for receivers that read nothing else."""
    checks: list[_Check] = [_check_written_floats] if mentions(cls, lambda one: one is float) else []
    if _has_model_with(cls, bytes):
        checks.append(_check_written_bytes)
    if not checks:
        return write
    return lambda message: _checked(checks, message, bytes(write(message)))[1]


def checked_reader(cls: type[Any], read: Callable[[Part], Any]) -> Callable[[Part], Any]:
    """Add the warnings to a reader of plain JSON. A class that none of them concerns keeps its reader."""
    checks: list[_Check] = [partial(_check_spelling, name) for name in _numbered_fields(cls)]
    if _has_model_with(cls, bytes):
        checks.append(_check_read_bytes)
    if _has_model_with(cls, Decimal):
        checks.append(_check_read_decimals)
    if not checks:
        return read
    return lambda payload: _checked(checks, read(payload), bytes(payload))[0]


def _checked(checks: list[_Check], message: Any, payload: bytes) -> tuple[Any, bytes]:
    with suppress(RecursionError):  # a warning must not fail a message
        for check in checks:
            check(message, payload)
    return message, payload


def _has_model_with(cls: type[Any], field_type: type[Any]) -> bool:
    return mentions(cls, lambda one: issubclass(one, BaseModel) and mentions(one, lambda inner: inner is field_type))


def _numbered_fields(cls: type[Any]) -> set[str]:
    """Return the fields such as ``address_line_1``, at any depth, unless their other spelling is known too."""
    names: set[str] = set()

    def collect(one: Any) -> bool:
        if issubclass(one, BaseModel):
            for name, info in one.model_fields.items():
                if info.validation_alias is None:
                    names.add(name)
        elif dataclasses.is_dataclass(one):
            names.update(field.name for field in dataclasses.fields(one))
        return False

    mentions(cls, collect)
    return {name for name in names if _BEFORE_DIGIT.sub("", name) not in names}


def _check_written_floats(message: Any, payload: bytes) -> None:
    if b"null" in payload and not _NAMED_FLOAT.search(payload):
        _warn_of(
            "field-not-finite",
            message,
            lambda value: isinstance(value, float) and not math.isfinite(value),
            'is infinite or NaN, and is sent as null: avoid that, or use a model with ser_json_inf_nan="strings"',
        )


def _check_written_bytes(message: Any, payload: bytes) -> None:
    def is_text(value: Any) -> bool:
        encoders = (base64.b64encode, base64.urlsafe_b64encode)
        return isinstance(value, bytes) and not any(one(value[:_SAMPLE_BYTES]) in payload for one in encoders)

    _warn_of("bytes-sent-as-text", message, is_text, f"is sent as text, but C# reads bytes as Base64: {_BYTES_ADVICE}")


def _check_read_bytes(message: Any, payload: bytes) -> None:
    def is_undecoded(value: Any) -> bool:
        if not isinstance(value, bytes) or len(value) % 4:
            return False
        sample = value[:_SAMPLE_BYTES]
        return bool(_BASE64.fullmatch(sample)) and b'"' + sample in payload

    _warn_of(
        "bytes-read-as-text",
        message,
        is_undecoded,
        f"was read as text, but looks like Base64, which C# sends: {_BYTES_ADVICE}",
    )


def _check_read_decimals(message: Any, payload: bytes) -> None:
    # Each float of an embedding is a long number too. In such a message, it is faster to start from the decimals.
    is_mostly_floats = payload.count(b".") > payload.count(b'"') + _MANY_FLOATS
    if is_mostly_floats and _came_as_strings(message, payload):
        return
    numbers = _LONG_NUMBER.findall(payload)
    if all(repr(float(number)).encode() == number for number in numbers):
        return
    sent = {Decimal(number.decode()) for number in numbers}
    rounded = {Decimal(repr(float(number))) for number in sent} - sent
    if rounded:
        _warn_of(
            "decimal-rounded",
            message,
            lambda value: isinstance(value, Decimal) and value.is_finite() and value in rounded,
            "came as a number, which Pydantic rounds to a float: send a string, in C# with"
            " [JsonNumberHandling(JsonNumberHandling.WriteAsString | JsonNumberHandling.AllowReadingFromString)]",
        )


def _came_as_strings(message: Any, payload: bytes) -> bool:
    """Return whether the payload has a string for each of the message's decimals, as a Python sender's does."""
    decimals = (value for value in reachable(message, objects_in) if isinstance(value, Decimal) and value.is_finite())
    texts = Counter(str(value).encode() for value in decimals)
    return texts <= Counter(_QUOTED_NUMBER.findall(payload))


def _check_spelling(name: str, message: Any, payload: bytes) -> None:
    other = _BEFORE_DIGIT.sub("", name)
    if f'"{other}":'.encode() in payload and f'"{name}":'.encode() not in payload:
        problem = f'came as {other}, and was ignored: rename the field, or in C# give it [WireName("{name}")]'
        subject = name, type(message).__name__
        logger.warn_once("field-name-differs", subject, _FIELD_PROBLEM, *subject, problem)


def _warn_of(name: str, message: Any, matches: Callable[[Any], bool], problem: str) -> None:
    if (path := find(message, matches)) is not None:
        # Without keys and positions, which would make each message a new case, and may be confidential.
        subject = ".".join(step for step in path if not step.startswith("[")), type(message).__name__
        logger.warn_once(name, subject, _FIELD_PROBLEM, *subject, problem)
