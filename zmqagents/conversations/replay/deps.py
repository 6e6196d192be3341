"""Finds what tools have changed in a run's objects, such as ``deps``, and makes those changes again in a replay.

Only data is restored: the public attributes or the items of the object itself, and below that what ``values`` can pack.
Any other object is opaque. If a tool assigns one, or changes its public attributes, the replay warns of a lost change:
running the tool again would repeat its effects. The private state of a client or a connection is no change.

A change belongs to the first tool that finishes after it. Parallel tools can't be told apart, but a replay ends them in
their original order, so the changes add up all the same, unless one that was cut off had made its change already.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from functools import cached_property
from types import ModuleType
from typing import Any, NamedTuple

from pydantic import BaseModel

from zmqagents.conversations.replay.aliases import aliases_in, restore_alias
from zmqagents.conversations.replay.changed_objects import ChangedObjects, current_changed_objects
from zmqagents.conversations.replay.values import (
    MAX_ITEMS,
    MUTABLE_CONTAINERS,
    Packed,
    fields_of,
    in_fixed_order,
    is_record,
    is_service,
    pack,
    refill,
    unpack,
    unpack_items,
)
from zmqagents.conversations.turn import digest_of
from zmqagents.runtime.api.current_job import warn_of_tool_change

MAX_LEVELS = 4  # of attributes that are compared one by one, so that their opaque siblings don't matter
MAX_MEMBERS = 1_000  # of a dictionary that is compared item by item

_ABSENT = object()


@dataclass
class _Snapshot:
    value: Any
    members: dict[str, _Snapshot] | None
    packed: Packed | None
    """The packed value, if its members are not compared one by one."""
    attributes: Packed | None = None
    """The public attributes of the opaque objects in ``packed``."""

    @classmethod
    def of(cls, value: Any, level: int = 0, earlier: _Snapshot | None = None, *, extended: bool = True) -> _Snapshot:
        if earlier is not None and earlier.value is value and earlier.is_too_large:  # finding that out is slow
            return earlier
        members = _members_of(value, level)
        if members is not None:
            known = (earlier and earlier.members) or {}
            snapshots = {
                name: cls.of(member, level + 1, known.get(name), extended=extended) for name, member in members.items()
            }
            return cls(value, snapshots, None)
        packed = Packed(value, extended=extended)
        attributes = Packed(
            [_public_attributes(opaque) for opaque in packed.opaque if _is_plain_object(opaque)], extended=True
        )
        return cls(value, None, packed, attributes)

    @property
    def is_too_large(self) -> bool:
        return any(packed is not None and packed.is_too_large for packed in (self.packed, self.attributes))

    def is_known_to_equal(self, other: _Snapshot) -> bool:
        if self.packed is None or other.packed is None or self.is_too_large:
            return False
        if self.attributes and other.attributes and self.attributes.differs_from(other.attributes):
            return False
        return not self.packed.differs_from(other.packed)

    def digest(self) -> str:
        if self.packed is not None:
            return digest_of(in_fixed_order(self.packed.data))
        return digest_of({name: member.digest() for name, member in (self.members or {}).items()})


class _Difference(NamedTuple):
    """A member of ``owner`` that was added, removed, replaced or changed."""

    path: list[str]
    owner: Any
    old: _Snapshot | None
    new: _Snapshot | None
    is_same_object: bool


class DepsWatcher:
    """Watches the objects in ``roots``, which have the names under which a tool finds them.

    A replay skips a change, with a warning, if it finds another value than the tool did: others may share that object.
    If the roots belong to this turn, pass ``own_fields``. An assignment to a root's field is then always made again,
    and so is any change within the listed fields.
    """

    def __init__(self, roots: dict[str, Any], *, own_fields: Collection[str] | None = None) -> None:
        self._roots = roots
        self._own_fields = own_fields
        self._changed_objects = current_changed_objects()
        self._running = 0
        self._last = _Snapshot(None, {}, None)
        self._untaken: list[dict[str, Any]] = []
        """The changes that running tools had made before a ``pause``."""
        self.uncertain: list[str] = []
        """The replayed changes that any tool of the current response may have made."""
        self.changed: set[tuple[str, ...]] = set()
        """The paths of all data that tools have changed, whether they ran or were replayed."""

    def begin(self) -> None:
        """Start watching a tool. Changes made while no tool ran are ignored, since a replay runs that code again."""
        if self.uncertain:
            paths = ", ".join(self.uncertain)
            warn_of_tool_change(
                f"a tool that runs again may change {paths} twice: run the tools that change it one at a time"
                " (in Pydantic AI, with sequential=True)"
            )
        if not self._running:
            self._untaken = []
            self._skip_changes()
        self._running += 1

    def end(self) -> None:
        """Stop watching a tool, however it has ended."""
        self._running -= 1

    def pause(self) -> Callable[[], None] | None:
        """Ignore changes until the returned function is called. No tool may make progress in between."""
        if not self._running:
            return None
        self._untaken = self.take_changes()
        return self._skip_changes

    def has_own_changes(self) -> bool:
        """Return whether there are changes that no tool but the calling one could take."""
        return self._running == 1 and any(_differences(self._last, _Snapshot.of(self._roots, earlier=self._last), []))

    def take_changes(self) -> list[dict[str, Any]]:
        """Return the changes since the last call, as JSON data."""
        before, self._last = self._last, _Snapshot.of(self._roots, earlier=self._last)
        changes = [_record_of(difference, self._changed_objects) for difference in _differences(before, self._last, [])]
        self._note(changes)
        if changes and (aliases := aliases_in(self._roots, {tuple(change["path"]) for change in changes})):
            changes[-1]["aliases"] = [list(map(list, places)) for places in aliases]
        earlier, self._untaken = self._untaken, []
        return earlier + [{**change, "is_uncertain": self._running > 1 and "lost" not in change} for change in changes]

    def apply(self, changes: list[dict[str, Any]]) -> None:
        """Make the changes of a replayed tool."""
        self._note(changes)
        for change in changes:
            if change["is_uncertain"]:
                self.uncertain.append(".".join(change["path"]))
            try:
                _apply(self._roots, change, self._changed_objects, overwrites=self._owns(change))
            except (LookupError, ValueError) as error:
                warn_of_tool_change(
                    f"a replayed tool's change of {'.'.join(change['path'])} is not made again: {error}"
                )
            for place, first in change.get("aliases", ()):
                restore_alias(self._roots, place, first)
        if changes and self._running:
            self._skip_changes()

    def _owns(self, change: dict[str, Any]) -> bool:
        within_root = change["path"][1:]
        if self._own_fields is None or not within_root:
            return False
        return within_root[0] in self._own_fields or (len(within_root) == 1 and not change["is_in_place"])

    def _skip_changes(self) -> None:
        self._last = _Snapshot.of(self._roots, earlier=self._last)

    def _note(self, changes: list[dict[str, Any]]) -> None:
        self.changed.update(tuple(change["path"]) for change in changes if "lost" not in change)


def _members_of(value: Any, level: int) -> dict[str, Any] | None:
    if isinstance(value, dict):
        is_root_mapping = level <= 1 and len(value) <= MAX_MEMBERS
        return dict(value) if is_root_mapping and all(type(key) is str for key in list(value)) else None
    has_attributes = hasattr(value, "__dict__") or bool(getattr(value, "__slots__", ()))
    is_root_object = level == 1 and has_attributes and not callable(value)
    if not is_root_object and not (is_record(value) and level <= MAX_LEVELS):
        return None
    return _public_attributes(value)


def _is_plain_object(value: object) -> bool:
    return not (callable(value) or is_service(value) or isinstance(value, ModuleType))


def _public_attributes(value: object) -> dict[str, Any]:
    return {name: member for name, member in fields_of(value).items() if not _is_cache(type(value), name)}


def _is_cache(cls: type, name: str) -> bool:
    """Return whether an attribute is private or cached. Creating a client lazily doesn't change the data."""
    return name.startswith("_") or isinstance(getattr(cls, name, None), cached_property)


def _differences(before: _Snapshot, after: _Snapshot, path: list[str]) -> Iterator[_Difference]:
    """Yield the differences between two snapshots of one object with members."""
    old_members, new_members = before.members or {}, after.members or {}
    for name in old_members | new_members:
        old, new = old_members.get(name), new_members.get(name)
        is_same_object = old is not None and new is not None and old.value is new.value
        if old is not None and new is not None:
            if is_same_object and old.members is not None and new.members is not None:
                yield from _differences(old, new, [*path, name])
                continue
            if new.is_known_to_equal(old):
                continue
        yield _Difference([*path, name], after.value, old, new, is_same_object)


def _record_of(difference: _Difference, changed_objects: ChangedObjects) -> dict[str, Any]:
    path, owner, old, new, is_same_object = difference
    change: dict[str, Any] = {"path": path, "before": old and old.digest(), "after": new and new.digest()}
    value = new and new.value
    if new is not None and new.is_too_large:
        change["lost"] = f"it has a cycle or over {MAX_ITEMS:,} items, so changes in it can't be found"
    elif new is not None:
        try:
            change["value"] = pack(value)
        except TypeError as error:
            change["lost"] = str(error)
    if "lost" in change:  # release 0.4.0 takes a change without a value for a deletion, if a digest matches
        change["before"] = change["after"] = ""
    change["is_in_place"] = is_same_object and (isinstance(value, MUTABLE_CONTAINERS) or "lost" in change)
    change["object"] = changed_objects.token_of(value if change["is_in_place"] else owner)
    return change


def _apply(roots: dict[str, Any], change: dict[str, Any], changed_objects: ChangedObjects, *, overwrites: bool) -> None:
    """Apply a recorded change to ``roots``. Raises LookupError or ValueError if it can't."""
    *outer, name = change["path"]
    owner: Any = roots
    for part in outer:
        owner = _member(owner, part)
    current = _member(owner, name)
    if changed_objects.has_survived(change["object"], current if change["is_in_place"] else owner):
        return
    if "lost" in change:
        raise LookupError(f"{change['lost']}; keep data there, or make the attribute private if that doesn't matter")
    digests = _digests_of(current, len(change["path"]))
    if change["after"] in digests:
        return
    has_place = owner is not None and (isinstance(current, MUTABLE_CONTAINERS) or not change["is_in_place"])
    if owner is _ABSENT or not (change["before"] in digests or (overwrites and has_place)):
        raise LookupError("its value is not the one that the tool had found")
    if change["is_in_place"]:
        refill(current, unpack_items(change["value"]))
    elif isinstance(owner, BaseModel) and owner.model_extra is not None and name not in type(owner).model_fields:
        _set_item(owner.model_extra, name, change)
    elif isinstance(owner, dict):
        _set_item(owner, name, change)
    elif "value" not in change:
        object.__delattr__(owner, name)
    else:
        object.__setattr__(owner, name, unpack(change["value"]))
        if isinstance(owner, BaseModel):  # for exclude_unset
            owner.model_fields_set.add(name)


def _set_item(items: dict[str, Any], name: str, change: dict[str, Any]) -> None:
    if "value" in change:
        items[name] = unpack(change["value"])
    else:
        del items[name]


def _digests_of(value: Any, level: int) -> list[str | None]:
    """Return the value's digest, and the one that release 0.4.0 would have stored."""
    if value is _ABSENT:
        return [None]
    return [_Snapshot.of(value, level, extended=extended).digest() for extended in (True, False)]


def _member(owner: Any, name: str) -> Any:
    return owner.get(name, _ABSENT) if isinstance(owner, dict) else getattr(owner, name, _ABSENT)
