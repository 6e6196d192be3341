"""Remembers what a value holds now, so that a copy of it can be built later, if one is needed at all.

A job can't know at a call whether a step will follow and store its record, and meanwhile the handler may change the
message or the response. Hashing and serializing both would burden every job without steps. Noting the members of their
containers costs much less, since C code does it for a whole level of nesting at a time.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable
from itertools import chain
from operator import attrgetter
from types import MemberDescriptorType
from typing import Any, NamedTuple

from msgspec import Struct
from pydantic import BaseModel

from zmqagents.runtime.durable.replay.digester import IDS, PLAIN, SCALARS
from zmqagents.runtime.durable.replay.layouts import ByClass

MAX_DEPTH = 24  # levels, of which an instance takes two; it also ends a cycle
MAX_OBJECTS = 20_000  # bounds the work for a large value, which is serialized at once instead


class _Shape(NamedTuple):
    """How the instances of a class hold their members."""

    members: Callable[[Any], Any] | None
    """Returns a shallow copy of them; None if an instance never changes."""
    slots: tuple[str, ...] = ()
    """The names of a dataclass's or model's members. Its ``__dict__`` is one of them."""


def _shape_of(cls: Any) -> _Shape | None:
    if cls in (list, tuple, set, frozenset, dict):
        return _Shape(cls)
    if issubclass(cls, (*SCALARS, *IDS, type)):
        return _Shape(None)
    has_fields = issubclass(cls, BaseModel) or dataclasses.is_dataclass(cls)
    if not has_fields or cls.__new__ is not object.__new__ or hasattr(cls, "__del__"):
        return None
    attributes = {name: one for base in reversed(cls.__mro__) for name, one in vars(base).items()}
    slots = [name for name, one in attributes.items() if type(one) is MemberDescriptorType]
    if cls.__dictoffset__:
        slots.append("__dict__")
    # With fewer than two names, ``attrgetter`` would return no tuple.
    return _Shape(attrgetter(*slots or ["__class__"], "__class__"), tuple(slots))


_shapes = ByClass(_shape_of)


class DeferredCopy(Struct, eq=False):
    """A value, and the members that each of its containers had."""

    value: Any
    members: dict[int, Any]
    """By the container's id. Each container is the value or another's member, and so keeps its id."""
    size_bytes: int

    def build(self) -> Any:
        """Return a copy of the value as it was."""
        return self._copy(self.value)

    def _copy(self, value: Any) -> Any:
        if id(value) not in self.members:
            return value
        cls, members = type(value), self.members[id(value)]
        if cls is dict:
            return {key: self._copy(member) for key, member in members.items()}
        shape = _shapes[cls]
        if shape is None or shape.members is cls:
            return cls(map(self._copy, members))
        copy = object.__new__(cls)
        for name, member in zip(shape.slots, members, strict=False):
            object.__setattr__(copy, name, self._copy(member))
        return copy


def defer_copy(value: Any) -> DeferredCopy | None:
    """Remember a value of scalars, standard containers, dataclasses and models. Return None for any other."""
    members: dict[int, Any] = {}
    level, objects = [value], [value]
    for _ in range(MAX_DEPTH):
        inner: list[Any] = []
        for cls in {*map(type, level)} - PLAIN:
            shape = _shapes[cls]
            if shape is None:
                return None
            if shape.members is not None:
                group = [one for one in level if type(one) is cls]
                try:
                    held = [*map(shape.members, group)]
                except AttributeError:  # a slot isn't assigned
                    return None
                members |= zip(map(id, group), held, strict=True)
                inner += chain(*(map(dict.values, held) if cls is dict else held))
        if not inner:
            return DeferredCopy(value, members, sum(map(sys.getsizeof, objects)))
        level = inner
        objects += inner
        if len(objects) > MAX_OBJECTS:
            return None
    return None
