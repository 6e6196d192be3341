"""Carries the ``ZoneInfo`` of a message's times, of which JSON has only the offset.

The *zone tree* mirrors the message, with a zone's key at each leaf: ``{"slots": {"0": "Europe/Berlin"}}``. It travels
in the unset tree, under ``ZONES``. Every reader skips what it doesn't know there, and no identity of a message covers
that tree. A key in the type table was rejected: a reader without support would refuse it, and stored hashes cover it.

The offset implies the ``fold``, where that matters. It also has the last word: a time keeps it, and goes without its
zone, if the receiver's rules for the zone give another offset.
"""

from __future__ import annotations

import datetime as dt
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from typing import Any
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from pydantic import AwareDatetime, FutureDatetime, PastDatetime

from zmqagents._logging import Log
from zmqagents.runtime.serialization.annotations import children, contents, mentions
from zmqagents.runtime.serialization.attachments import writing
from zmqagents.runtime.serialization.names import is_structured
from zmqagents.runtime.serialization.plain_data import NATIVE

logger = Log(max_keys=256)

ZONES = "$zones"

_TIMES = (dt.datetime, dt.time)
_DECLARED_TIMES = (*_TIMES, AwareDatetime, FutureDatetime, PastDatetime)
_WITHOUT_TIMES = NATIVE | {float, bytes}
_MINUTE = dt.timedelta(minutes=1)

# -- writing -------------------------------------------------------------------------------------------------------


def declares_time(annotation: Any) -> bool:
    """Return whether values of this type may contain a ``datetime`` or a ``time``."""
    return mentions(annotation, lambda cls: issubclass(cls, _DECLARED_TIMES))


def note_zones(value: Any) -> None:
    """Have the message that is being written reviewed, if this value of it has a zone."""
    if type(value) is dt.datetime:
        if isinstance(value.tzinfo, ZoneInfo):
            writing.needs_review = True
    elif value is not None and zone_tree(value):
        writing.needs_review = True


def zone_tree(value: Any) -> Any:
    """Return the zone tree; empty or None if the value has no zone."""
    try:
        return _tree(value)
    except RecursionError:  # a cycle, which a custom serializer may break
        return None


def _tree(value: Any) -> Any:
    if isinstance(value, _TIMES):
        return value.tzinfo.key if isinstance(value.tzinfo, ZoneInfo) else None
    tree = {}
    for step, member in _members(value):
        if type(member) not in _WITHOUT_TIMES:
            subtree = _tree(member)
            if subtree:
                tree[str(step)] = subtree
    return tree


def _members(value: Any) -> Iterable[tuple[Any, Any]]:
    if isinstance(value, (set, frozenset)):
        return [(_step_in_set(item), item) for item in value if type(item) not in _WITHOUT_TIMES]
    return _keys_and_values(value) if isinstance(value, Mapping) else children(value)


def _keys_and_values(mapping: Mapping[Any, Any]) -> Iterator[tuple[Any, Any]]:
    for position, (key, item) in enumerate(mapping.items()):
        if type(key) is not str:
            yield f"key {position}", key
        yield position, item


def _step_in_set(item: Any) -> str:
    """Identify an item by its times, since its position differs at the receiver."""
    return " ".join(sorted(inner.isoformat() for inner in contents(item) if isinstance(inner, _TIMES)))


def mentions_zones(payload: bytes) -> bool:
    """Return whether a payload may have a zone tree, without parsing it."""
    return ZONES.encode() in payload


# -- reading -------------------------------------------------------------------------------------------------------


def with_zones(value: Any, tree: Any) -> Any:
    """Return a decoded value with its zones. It is changed in place, where that is possible."""
    if type(tree) is str and isinstance(value, _TIMES):
        return _in_zone(value, tree)
    if type(tree) is not dict:
        return value
    if isinstance(value, (set, frozenset)):
        return type(value)(with_zones(item, tree.get(_step_in_set(item))) for item in value)
    if isinstance(value, Mapping):
        return _mapping_with_zones(value, tree)
    members = {step: with_zones(member, tree.get(str(step))) for step, member in children(value)}
    if isinstance(value, tuple):
        return tuple.__new__(type(value), members.values())
    for step, member in members.items():
        if str(step) in tree:
            assign_member(value, step, member)
    return value


def _mapping_with_zones(mapping: Mapping[Any, Any], tree: dict[str, Any]) -> Any:
    restored = {
        with_zones(key, tree.get(f"key {position}")): with_zones(item, tree.get(str(position)))
        for position, (key, item) in enumerate(mapping.items())
    }
    if isinstance(mapping, dict):  # it keeps its class and its `default_factory`
        mapping.clear()
        for key, item in restored.items():
            mapping[key] = item
    return frozendict(restored) if type(mapping) is frozendict else mapping


def assign_member(outer: Any, step: Any, member: Any) -> None:
    """Replace a member without running the class's code, such as validators. The class may be frozen."""
    if isinstance(outer, (list, deque)):
        outer[step] = member
    elif step in getattr(outer, "__dict__", ()):
        vars(outer)[step] = member
    elif step in (getattr(outer, "__pydantic_extra__", None) or ()):
        outer.__pydantic_extra__[step] = member
    elif is_structured(type(outer)):
        object.__setattr__(outer, step, member)


def _in_zone(value: dt.datetime | dt.time, key: str) -> dt.datetime | dt.time:
    try:
        zone = ZoneInfo(key)
    except ZoneInfoNotFoundError, ValueError, OSError:
        text = "the time zone %.80r is unknown here, so times in it arrive with only their offset: install tzdata"
        logger.warn_once("time-zone-unknown", key[:80], text, key)
        return value
    offset = value.utcoffset()
    zoned = value.replace(tzinfo=zone, fold=0)
    for candidate in (zoned, zoned.replace(fold=1)):
        if candidate.utcoffset() == offset:
            return candidate
    # RFC 3339 has no offsets with seconds, as before 1900. Such a time was written in UTC, or its offset was rounded.
    exact = zoned.utcoffset()
    if isinstance(value, dt.datetime) and offset is not None and exact is not None and exact % _MINUTE:
        if not offset:
            return value.astimezone(zone)
        if abs(exact - offset) < _MINUTE:
            return zoned
    return value
