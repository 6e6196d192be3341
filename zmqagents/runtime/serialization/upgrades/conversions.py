"""Remembers what release 0.9.0 had in place of a converted value, so that a job's replay survives the upgrade.

That release left a row's fields as JSON has them, and hashed pydantic's iterators as None. Its journals hold hashes of
those values. A handler may pass a step any part of its message, such as ``order.id``, and nothing in a UUID shows that
it came from a row. So conversions are found by the identity of their result, for as long as its model lives.
"""

from __future__ import annotations

import copy
import dataclasses
import weakref
from contextlib import suppress
from enum import Enum
from typing import Any

_originals: dict[int, tuple[Any, Any]] = {}  # by the id of the converted value, which is retained so that its id is too


def note_conversion(model: Any, converted: Any, original: Any) -> None:
    """Record that a value inside ``model`` stands where release 0.9.0 had ``original``."""
    with suppress(TypeError):  # a dictionary or a list has no weak references
        if not isinstance(converted, Enum):  # other models share a member
            weakref.finalize(model, _originals.pop, id(converted), None).atexit = False
        _originals[id(converted)] = converted, original


def has_conversions() -> bool:
    """Return whether ``unconverted`` can change any value."""
    return bool(_originals)


def original_of(value: Any) -> Any:
    """Return what release 0.9.0 had in place of this object; usually the object itself."""
    return _originals.get(id(value), (value, value))[1]


def unconverted(value: Any) -> Any:
    """Return a copy with the originals in its lists, tuples, dictionaries and dataclasses. Models are not entered."""
    if id(value) in _originals:
        return original_of(value)
    if type(value) is dict:
        return {key: unconverted(item) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(map(unconverted, value))
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        members = ((field.name, getattr(value, field.name, None)) for field in dataclasses.fields(value))
        if changes := {name: original for name, item in members if (original := unconverted(item)) is not item}:
            value = copy.copy(value)
            for name, original in changes.items():
                object.__setattr__(value, name, original)  # it may be frozen
    return value
