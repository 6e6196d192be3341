"""Restores the classes that a step's result loses in its payload, such as a ``Counter`` in a model's ``dict`` field.

A *repair* mirrors the result. Each node is a pair: what the object was, or an empty text if it needs no repair, and the
repairs of its members. The journal stores it beside the payload, which therefore stays readable for the previous
release.
"""

from __future__ import annotations

import time
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from copy import copy as shallow_copy
from enum import Enum
from types import MappingProxyType
from typing import Any, TypeAlias

from zmqagents.errors import SerializationError
from zmqagents.runtime.serialization.annotations import children
from zmqagents.runtime.serialization.plain_data import NATIVE
from zmqagents.runtime.serialization.state import decode_state, encode_state
from zmqagents.runtime.serialization.zones import assign_member

Repair: TypeAlias = tuple[str, dict[str, Any]]

_MUTABLE = (Counter, OrderedDict, defaultdict, deque)
"""The containers of which an empty one is stored, as a state, with its ``default_factory`` or ``maxlen``."""
_IMMUTABLE: dict[str, Callable[[Any], Any]] = {
    cls.__name__: cls for cls in (frozendict, MappingProxyType, time.struct_time)
}


def repair_of(value: Any, copy: Any) -> Repair | None:
    """Return what makes the decoded ``copy`` like ``value``, as far as possible. Returns None if nothing does."""
    members = {}
    if not isinstance(value, (set, frozenset)):  # which has another order in the copy
        copies = {name: member for name, _, member in _members(copy)}
        for name, _, member in _members(value):
            if type(member) not in NATIVE and name in copies and (inner := repair_of(member, copies[name])):
                members[name] = inner
    original = _description_of(value, copy)
    return (original, members) if original or members else None


def _members(value: Any) -> Iterator[tuple[str, Any, Any]]:
    """Yield each member's name in a repair, its key, and the member. A deploy may move a field, but not an item."""
    for position, (key, member) in enumerate(children(value)):
        yield f".{key}" if type(key) is str else str(position), key, member


def _description_of(value: Any, copy: Any) -> str:
    cls = type(value)
    if cls is type(copy) and cls not in (defaultdict, deque):
        return ""
    if cls in _IMMUTABLE.values():
        return cls.__name__
    if cls in _MUTABLE:
        value = shallow_copy(value)
        value.clear()
    elif not isinstance(value, Enum):
        return ""
    with suppress(SerializationError):  # such as a ``default_factory`` that is a lambda
        return encode_state({"value": value}).decode()
    return ""


def repaired(value: Any, repair: Repair) -> Any:
    """Return a decoded value with its original classes. It is changed in place, where that is possible."""
    original, members = repair
    if members:
        value = _with_repaired_members(value, members)
    if not original:
        return value
    if original in _IMMUTABLE:
        return _IMMUTABLE[original](value)
    try:
        restored = decode_state(original.encode())["value"]
    except SerializationError:  # a deploy has removed the enum, so no code expects it
        return value
    if isinstance(restored, deque) and isinstance(value, (list, tuple, deque)):
        restored.extend(value)
    elif isinstance(restored, dict) and isinstance(value, Mapping):
        for key, item in value.items():  # ``Counter.update`` would add
            restored[key] = item
    elif not isinstance(restored, Enum):  # a deploy has changed the field's type
        return value
    return restored


def _with_repaired_members(value: Any, repairs: Mapping[str, Repair]) -> Any:
    changes = {key: repaired(member, repairs[name]) for name, key, member in _members(value) if name in repairs}
    if isinstance(value, tuple):
        return tuple.__new__(type(value), (changes.get(position, item) for position, item in enumerate(value)))
    if type(value) is frozendict:
        return value | changes
    for key, member in changes.items():
        if isinstance(value, dict):
            value[key] = member
        else:
            assign_member(value, key, member)
    return value
