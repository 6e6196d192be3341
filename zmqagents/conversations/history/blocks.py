"""Serializes a long history in blocks, so that a turn pays only for the messages that it has added or changed.

Frameworks let an application change an earlier message in place, at any depth. So a block remembers which objects each
of its containers held, and is reused only if they still hold the very same ones. That check runs in C, and costs about
a tenth of serializing. A block with an object that could change invisibly, such as an array, is never reused.

*Rejected:* comparing with a deep copy, which calls ``__eq__`` in Python for each message.
"""

from __future__ import annotations

import dataclasses
import datetime as dt
import enum
import gc
from collections.abc import Callable, Iterable
from decimal import Decimal
from operator import is_
from types import NoneType
from typing import Any
from uuid import UUID

from pydantic import BaseModel

BLOCK_ITEMS = 32  # a change costs so many items; so does the end of the list, which is serialized in every turn

_IMMUTABLE = frozenset({str, int, float, bool, NoneType, bytes, dt.datetime, dt.date, dt.timedelta, Decimal, UUID})


class Fingerprint:
    """What the mutable containers within some items held at one moment."""

    __slots__ = ("_collections", "_containers", "_copies", "_referents")

    def __init__(self) -> None:
        self._containers: list[Any] = []
        """Dictionaries, lists and instances."""
        self._referents: list[Any] = []
        self._collections: list[Any] = []
        """The dictionaries and lists among them."""
        self._copies: list[Any] = []

    @classmethod
    def of(cls, items: list[Any]) -> Fingerprint | None:
        """Return the items' fingerprint; None if something in them could change unnoticed."""
        fingerprint = cls()
        seen: set[int] = set()
        values = items
        while mutable := {kind for kind in set(map(type, values)) - _IMMUTABLE if not issubclass(kind, enum.Enum)}:
            if not all(map(_is_transparent, mutable)):
                return None
            containers = [value for value in values if type(value) in mutable and id(value) not in seen]
            seen.update(map(id, containers))
            values = fingerprint._add(containers)
        return fingerprint

    def _add(self, containers: list[Any]) -> list[Any]:
        """Record these containers, and return what they hold."""
        for container in containers:
            if type(container) not in (dict, list, tuple):
                vars(container)  # CPython creates the dictionary on first use, which changes the referents
        self._containers += containers
        self._referents += gc.get_referents(*containers)
        held: list[Any] = []
        for container in containers:
            if type(container) is dict or type(container) is list:
                copy = container.copy()
                self._collections.append(container)
                self._copies.append(copy)
                held += copy
                if type(copy) is dict:
                    held += copy.values()
            elif type(container) is tuple:
                held += container
            else:
                held.append(vars(container))
                if isinstance(container, BaseModel):
                    held += container.__pydantic_extra__, container.__pydantic_private__
        return held

    def matches(self) -> bool:
        """Return whether nothing has changed."""
        # Equality alone would take True for 1. The referents alone lack the keys, and the bounds between containers.
        referents = gc.get_referents(*self._containers)
        has_same_objects = len(referents) == len(self._referents) and all(map(is_, referents, self._referents))
        return has_same_objects and self._collections == self._copies

    def has_same_order(self) -> bool:
        """Return whether no keys have moved. ``matches`` misses that if their values are one object, such as None."""
        return list(map(list, self._collections)) == list(map(list, self._copies))


def _is_transparent(cls: type[Any]) -> bool:
    """Return whether a fingerprint covers all that an instance holds."""
    if cls in (dict, list, tuple) or issubclass(cls, BaseModel):
        return True
    has_slots = any(vars(base).get("__slots__") for base in cls.__mro__)
    return dataclasses.is_dataclass(cls) and not has_slots and not issubclass(cls, Iterable)


class Block[FormT]:
    """Consecutive items of a list, and their serialized ``form``."""

    __slots__ = ("_fingerprint", "form", "items")

    def __init__(self, items: list[Any], serialize: Callable[[list[Any]], FormT]) -> None:
        self.items = items
        # A short block is yet to be filled. The fingerprint comes first, since a thread may change an item meanwhile.
        self._fingerprint = Fingerprint.of(items) if len(items) >= BLOCK_ITEMS else None
        self.form = serialize(items)

    def is_unchanged(self) -> bool:
        """Return whether its items certainly still have this form."""
        return self._fingerprint is not None and self._fingerprint.matches()

    def is_at(self, items: list[Any], start: int) -> bool:
        """Return whether the list has this block's very items from that index on."""
        found = items[start : start + len(self.items)]
        return len(found) == len(self.items) and all(map(is_, found, self.items))


def blocks_of[FormT](
    items: list[Any], earlier: Iterable[Block[FormT]], serialize: Callable[[list[Any]], FormT]
) -> list[Block[FormT]]:
    """Cut a list into blocks. The ``earlier`` ones are reused wherever they occur, unless they have changed."""
    by_first_item = {id(block.items[0]): block for block in earlier if block.items}
    blocks: list[Block[FormT]] = []
    covered = 0

    def serialize_until(stop: int) -> None:
        gap = items[covered:stop]
        blocks.extend(Block(gap[start : start + BLOCK_ITEMS], serialize) for start in range(0, len(gap), BLOCK_ITEMS))

    position = 0
    while by_first_item and position < len(items):
        block = by_first_item.pop(id(items[position]), None)
        if block is None or not block.is_at(items, position) or not block.is_unchanged():
            position += 1
            continue
        serialize_until(position)
        blocks.append(block)
        position += len(block.items)
        covered = position
    serialize_until(len(items))
    return blocks
