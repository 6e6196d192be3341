"""Finds what tools have changed in a run's objects, such as ``deps``, and makes those changes again in a replay.

Only data is watched: the public attributes or the items of the object itself, and below that what ``values`` can pack.
A client or a connection is opaque, so its internal state doesn't count as a change.

A change belongs to the first tool that finishes after it. Parallel tools can't be told apart, but a replay ends them in
their original order, so the changes add up all the same, unless one that was cut off had made its change already.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from zmqagents._platform import environment
from zmqagents.conversations.replay.values import Packed, fields_of, is_record, pack, unpack
from zmqagents.conversations.turn import digest_of
from zmqagents.runtime.durable.jobs.steps import warn_of_tool_change

MAX_LEVELS = 4  # of attributes that are compared one by one, so that their opaque siblings don't matter
MAX_MEMBERS = 1_000  # of a dictionary that is compared item by item
MAX_CHANGED = 1_000

_changed: OrderedDict[str, object] = OrderedDict()
"""The latest objects that tools have changed in this process. One that outlives an attempt has its change already."""

_ABSENT = object()


@dataclass
class _Snapshot:
    value: Any
    members: dict[str, _Snapshot] | None
    packed: Packed | None
    """For a value whose members are not compared one by one."""

    @classmethod
    def of(cls, value: Any, level: int = 0) -> _Snapshot:
        members = _members_of(value, level)
        if members is None:
            return cls(value, None, Packed(value))
        return cls(value, {name: cls.of(member, level + 1) for name, member in members.items()}, None)

    def digest(self) -> str:
        if self.packed is not None:
            return digest_of(_in_fixed_order(self.packed.data))
        return digest_of({name: member.digest() for name, member in (self.members or {}).items()})


class DepsWatcher:
    """Watches the objects in ``roots``, which have the names under which a tool finds them."""

    def __init__(self, roots: dict[str, Any]) -> None:
        self._roots = roots
        self._running = 0
        self._last = _Snapshot(None, {}, None)
        self.uncertain: list[str] = []
        """The replayed changes that any tool of the current response may have made."""

    def begin(self) -> None:
        """A tool begins. What has changed while none ran was changed by code that a replay runs again."""
        if self.uncertain:
            paths = ", ".join(self.uncertain)
            warn_of_tool_change(
                f"a tool that runs again may change {paths} twice: make tools that change it sequential=True"
            )
        if not self._running:
            self._last = _Snapshot.of(self._roots)
        self._running += 1

    def end(self) -> None:
        """A tool has ended in any way."""
        self._running -= 1

    def take_changes(self) -> list[dict[str, Any]]:
        """Those since the last call, as JSON data. Raises TypeError if one can't be stored."""
        before, self._last = self._last, _Snapshot.of(self._roots)
        return [{**change, "is_uncertain": self._running > 1} for change in _changes(before, self._last, [])]

    def apply(self, changes: list[dict[str, Any]]) -> None:
        """Make the changes of a replayed tool."""
        for change in changes:
            if change["is_uncertain"]:
                self.uncertain.append(".".join(change["path"]))
            try:
                _apply(self._roots, change)
            except LookupError as error:
                warn_of_tool_change(
                    f"a replayed tool's change of {'.'.join(change['path'])} is not made again: {error}"
                )
        if changes and self._running:
            self._last = _Snapshot.of(self._roots)


def _members_of(value: Any, level: int) -> dict[str, Any] | None:
    if isinstance(value, dict):
        is_root_mapping = level <= 1 and len(value) <= MAX_MEMBERS
        return dict(value) if is_root_mapping and all(type(key) is str for key in list(value)) else None
    is_root_object = level == 1 and hasattr(value, "__dict__") and not callable(value)
    if not is_root_object and not (is_record(value) and level <= MAX_LEVELS):
        return None
    return {name: member for name, member in fields_of(value).items() if not _is_cache(type(value), name)}


def _is_cache(cls: type, name: str) -> bool:
    """A tool that is first to use a lazily created client has not changed the data."""
    return name.startswith("_") or isinstance(getattr(cls, name, None), cached_property)


def _changes(before: _Snapshot, after: _Snapshot, path: list[str]) -> Iterator[dict[str, Any]]:
    """Both are snapshots of one object with members."""
    old_members, new_members = before.members or {}, after.members or {}
    for name in old_members | new_members:
        old, new = old_members.get(name), new_members.get(name)
        is_same_object = old is not None and new is not None and old.value is new.value
        if old is not None and new is not None:
            if is_same_object and old.members is not None and new.members is not None:
                yield from _changes(old, new, [*path, name])
                continue
            if old.packed is not None and new.packed is not None and not new.packed.differs_from(old.packed):
                continue
        change: dict[str, Any] = {"path": [*path, name], "before": old and old.digest(), "after": new and new.digest()}
        if new is not None:
            try:
                change["value"] = pack(new.value)
            except TypeError as error:
                raise TypeError(f"it changes {'.'.join(change['path'])}, and {error}") from None
        change["is_in_place"] = is_same_object and isinstance(new and new.value, list | dict | set)
        change["object"] = _remember(new.value if new is not None and change["is_in_place"] else after.value)
        yield change


def _remember(changed: object) -> str:
    token = environment.current.token_hex(16)
    _changed[token] = changed
    if len(_changed) > MAX_CHANGED:
        _changed.popitem(last=False)
    return token


def _apply(roots: dict[str, Any], change: dict[str, Any]) -> None:
    *outer, name = change["path"]
    owner: Any = roots
    for part in outer:
        owner = _member(owner, part)
    current = _member(owner, name)
    if _changed.get(change["object"], _ABSENT) is (current if change["is_in_place"] else owner) is not _ABSENT:
        return
    digest = None if current is _ABSENT else _Snapshot.of(current, len(change["path"])).digest()
    if digest == change["after"]:
        return
    if digest != change["before"] or owner is _ABSENT:
        raise LookupError("its value is not the one that the tool had found")
    if change["is_in_place"]:
        value = unpack(change["value"])
        current.clear()
        (current.extend if isinstance(current, list) else current.update)(value)
    elif "value" not in change:
        (dict.pop if isinstance(owner, dict) else object.__delattr__)(owner, name)
    elif isinstance(owner, dict):
        owner[name] = unpack(change["value"])
    else:
        object.__setattr__(owner, name, unpack(change["value"]))


def _member(owner: Any, name: str) -> Any:
    return owner.get(name, _ABSENT) if isinstance(owner, dict) else getattr(owner, name, _ABSENT)


def _in_fixed_order(data: Any) -> Any:
    """A set's order differs between processes."""
    if isinstance(data, list):
        return list(map(_in_fixed_order, data))
    if not isinstance(data, dict):
        return data
    members = {name: _in_fixed_order(member) for name, member in data.items()}
    if members.get("sequence") in ("set", "frozenset"):
        members["items"].sort(key=repr)
    return members
