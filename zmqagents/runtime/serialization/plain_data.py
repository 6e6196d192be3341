"""Recognizes plain data, so that writers, readers and searches can skip it as a whole.

Most of a large message is such data, even if one date beside it calls for a type table.
"""

from __future__ import annotations

import datetime as dt
from collections.abc import Collection
from math import isfinite
from types import NoneType
from typing import Any
from uuid import UUID

NATIVE: frozenset[type] = frozenset({str, int, bool, NoneType})
"""What JSON can always represent directly."""

SCALARS = NATIVE | {float, bytes, dt.datetime, dt.date, UUID}
"""Common values that hold no others."""

_FLOAT = frozenset({float})
# A caller that gets False asks again for each value inside. The limit bounds how often a value is checked in vain, and
# leaves cycles and hostile nesting to that caller.
_LEVELS = 5


def is_plain_json(value: Any, levels: int = _LEVELS) -> bool:
    """Return whether JSON represents the value as it is, in at most ``levels`` of nested lists and dictionaries."""
    cls = type(value)
    if cls is dict:
        for key in value:
            if type(key) is not str:
                return False
        value = value.values()
    elif cls is not list:
        return cls in NATIVE or (cls is float and isfinite(value))
    elif value and type(value[0]) is float and are_finite_floats(value):  # such as an embedding
        return True
    for item in value:
        cls = type(item)
        if cls in NATIVE or (cls is float and isfinite(item)):
            continue
        if levels == 1 or not is_plain_json(item, levels - 1):
            return False
    return True


def are_finite_floats(items: Collection[Any]) -> bool:
    """Return whether all are finite floats, without a call for each. Also False if their sum overflows."""
    return _FLOAT.issuperset(map(type, items)) and isfinite(sum(items))


def has_only_scalars(value: Any, levels: int = _LEVELS) -> bool:
    """Return whether it is a list, tuple or dictionary with nothing but ``SCALARS`` inside, in at most ``levels``.

    Keys don't count.
    """
    cls = type(value)
    if cls is dict:
        value = value.values()
    elif cls is not list and cls is not tuple:
        return False
    elif value and type(value[0]) is float and SCALARS.issuperset(map(type, value)):  # such as an embedding
        return True
    for item in value:
        if type(item) not in SCALARS and (levels == 1 or not has_only_scalars(item, levels - 1)):
            return False
    return True
