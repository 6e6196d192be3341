"""Finds what a value has lost in serialization, although its decoded copy compares equal.

A ``Counter`` equals a ``dict``, and a time in a zone of dateutil's equals one with a fixed offset, but they add up
differently. That matters for a step's result, since the first run goes on with the original, and a replay with the
copy.
"""

from __future__ import annotations

import datetime as dt
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping
from enum import Enum
from types import NoneType
from typing import Any

from zmqagents.runtime.serialization.annotations import children
from zmqagents.runtime.serialization.names import is_structured

_PLAIN = frozenset({str, bytes, int, float, bool, NoneType})


def loss_of(result: Any, copy: Any) -> str:
    """Describe the first loss, as in "the time zone of result.start". Returns an empty string if there is none."""
    try:
        return next(_losses(result, copy, "result"), "")
    except Exception:  # noqa: BLE001 - a class with its own serializer may hold a cycle, or any object
        return ""


def _losses(value: Any, copy: Any, path: str) -> Iterator[str]:
    # A model keeps its class, unless that is redefined or generic, so only its fields are compared.
    has_fields = type(copy) not in (list, dict) and is_structured(type(copy))
    if not has_fields and (trait := _lost_trait(value, copy)):
        yield f"the {trait} of {path}"
    is_set = isinstance(value, (set, frozenset))
    if (is_set or isinstance(value, dict)) and not _PLAIN.issuperset(map(type, value)):
        keys = {key: key for key in copy}
        for key in value:
            yield from _losses(key, keys.get(key, key), f"a key of {path}")
    if not is_set and (members := [pair for pair in children(value) if type(pair[1]) not in _PLAIN]):
        copies = dict(children(copy))
        for member_key, member in members:
            inner_path = f"{path}.{member_key}" if has_fields else f"{path}[{member_key!r:.40}]"
            yield from _losses(member, copies.get(member_key, member), inner_path)


def _lost_trait(value: Any, copy: Any) -> str:
    """Name what the object itself has lost, apart from its members."""
    if type(value) is not type(copy) and not _is_plain_scalar(value, copy):
        return f"class {type(value).__name__}"
    # A zone that knows its offset without a date, such as UTC, has no rules to lose. A ``ZoneInfo`` travels.
    if isinstance(value, (dt.datetime, dt.time)) and value.tzinfo and value.tzinfo.utcoffset(None) is None:
        is_fixed = type(value.tzinfo).__module__.startswith("pytz.")  # its times keep their offset in arithmetic
        return "" if is_fixed or str(value.tzinfo) == str(copy.tzinfo) else "time zone"
    if isinstance(value, defaultdict) and value.default_factory is not copy.default_factory:
        return "default_factory"
    return "maxlen" if isinstance(value, deque) and value.maxlen != copy.maxlen else ""


def _is_plain_scalar(value: Any, copy: Any) -> bool:
    """Return whether a library's scalar passes for the standard one, as numpy's numbers and LangChain's texts do."""
    is_container = isinstance(value, (Mapping, list, tuple))
    return not (is_container or isinstance(value, Enum)) and (
        isinstance(copy, int | float) or repr(value) == repr(copy) or (type(copy) is str and isinstance(value, str))
    )
