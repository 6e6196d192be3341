"""Records what a step has changed in the objects of its run, and makes the same changes in a replay.

A session belongs to the attempt. Any other object, such as a tool's keyword argument, may have outlived the attempt or
be shared with other turns. Its member is restored only if this attempt has found it as the recorded one did.
"""

from __future__ import annotations

import dataclasses
import datetime
import enum
import numbers
import pathlib
import time
import uuid
from collections.abc import Callable, Mapping
from typing import Any
from weakref import WeakKeyDictionary

from agent_framework import AgentSession, Message
from pydantic import BaseModel

from zmqagents.agent_framework import checkpoints
from zmqagents.agent_framework.sessions import read_state, write_state
from zmqagents.conversations.context import TurnContext
from zmqagents.conversations.turn import digest_of

_WHOLE = ""  # the only member of a list or a set
_SCALARS = frozenset({str, bytes, int, float, bool, type(None)})
_VALUES = (datetime.date, datetime.time, datetime.timedelta, enum.Enum, numbers.Number, pathlib.PurePath, uuid.UUID)


@dataclasses.dataclass
class _Attempt:
    """What the steps of an attempt share."""

    initial: dict[str, dict[Any, str]] = dataclasses.field(default_factory=dict)
    """The digests of each holder's members, before the first step that could change them."""
    applied: dict[tuple[object, Any], int] = dataclasses.field(default_factory=dict)
    """Of parallel steps that have changed one member, the last to finish has recorded the changes of all."""


_attempts: WeakKeyDictionary[TurnContext, _Attempt] = WeakKeyDictionary()


@dataclasses.dataclass(frozen=True)
class Holder:
    """An object whose members a step may change."""

    value: Any
    includes: Callable[[Any, Any], bool] = lambda _name, _member: True

    def members(self) -> dict[Any, Any]:
        """By name."""
        if isinstance(self.value, list | set):
            return {_WHOLE: self.value}
        return {name: one for name, one in _members_of(self.value).items() if self.includes(name, one)}

    def assign(self, name: Any, new: Any) -> None:
        """A container is changed in place, since others refer to it: a context provider to its part of the session."""
        old: Any = self.members().get(name)
        is_same_class = type(old) is type(new)
        if is_same_class and isinstance(old, list):
            old[:] = new
        elif is_same_class and isinstance(old, dict | set):
            old.clear()
            old.update(new)
        elif isinstance(self.value, dict):
            self.value[name] = new
        else:
            object.__setattr__(self.value, name, new)

    def drop(self, name: Any) -> None:
        """Remove a member, if it is there."""
        (self.value if isinstance(self.value, dict) else getattr(self.value, "__dict__", {})).pop(name, None)


class StepEffects:
    """Of one step. Create it before the step, also in a replay."""

    def __init__(self, turn: TurnContext, session: AgentSession | None, holders: Mapping[str, Holder]) -> None:
        self._attempt = _attempts.setdefault(turn, _Attempt())
        self._session = Holder({} if session is None else session.state)
        self._holders = holders
        self._before: dict[str | None, dict[Any, Any]] = {}
        for label in holders.keys() - self._attempt.initial.keys():
            self._attempt.initial[label] = {name: digest_of(one) for name, one in self._outline(label).items()}

    def begin(self) -> None:
        """The step runs."""
        self._before = {label: self._outline(label) for label in (None, *self._holders)}

    def dump(self) -> dict[str, Any]:
        """The changes since ``begin``. Raises TypeError or ValueError if one can't be stored."""
        changed, dropped = self._changes(None)
        record = {"changed": write_state(changed), "dropped": dropped, "order": time.time_ns()}
        for label in self._holders:
            changed, dropped = self._changes(label)
            for name in (*changed, *dropped):
                value = [checkpoints.dump(changed[name])] if name in changed else []
                record.setdefault("objects", []).append([label, name, self._attempt.initial[label].get(name), value])
        return record

    def replay(self, record: Mapping[str, Any]) -> None:
        """The inverse of ``dump``."""
        changed, state = read_state(record["changed"]), self._session
        for name in (*changed, *record["dropped"]):
            self._apply(id(state.value), state, name, [changed[name]] if name in changed else [], record["order"])
        for label, name, initial, value in record.get("objects", ()):
            if label in self._holders and self._attempt.initial[label].get(name) == initial:
                self._apply(label, self._holders[label], name, checkpoints.load(value), record["order"])

    def _apply(self, label: object, holder: Holder, name: Any, value: list[Any], order: int) -> None:
        if self._attempt.applied.get((label, name), 0) <= order:
            self._attempt.applied[label, name] = order
            if value:
                holder.assign(name, value[0])
            else:
                holder.drop(name)

    def _holder(self, label: str | None) -> Holder:
        return self._session if label is None else self._holders[label]

    def _outline(self, label: str | None) -> dict[Any, Any]:
        members = self._holder(label).members()
        return {name: _outline_of(one, (), is_all_data=label is None) for name, one in members.items()}

    def _changes(self, label: str | None) -> tuple[dict[Any, Any], list[Any]]:
        before, now, members = self._before[label], self._outline(label), self._holder(label).members()
        changed = {name: members[name] for name in now if name not in before or before[name] != now[name]}
        return changed, [name for name in before if name not in now]


def is_data(value: object) -> bool:
    """Whether changes to it are looked for. Any other object is a service, such as a client, and is outside the run."""
    is_instance = dataclasses.is_dataclass(value) and not isinstance(value, type)
    return is_instance or isinstance(value, dict | list | set | BaseModel | AgentSession)


def _members_of(value: Any) -> Mapping[Any, Any]:
    if isinstance(value, dict):
        return value
    if hasattr(value, "__dict__") or not dataclasses.is_dataclass(value):
        return getattr(value, "__dict__", {})
    return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}


def _outline_of(value: Any, outer: tuple[int, ...], *, is_all_data: bool) -> Any:
    """A copy for comparison. A session holds nothing but data, in any class that was registered for it."""
    if type(value) in _SCALARS:
        return value
    if type(value) is Message and is_all_data:  # a long history must not be copied for each tool
        return id(value), dict(value.additional_properties)
    if id(value) in outer:
        return None
    outer = (*outer, id(value))
    if isinstance(value, list | tuple):
        return [_outline_of(item, outer, is_all_data=is_all_data) for item in value]
    if isinstance(value, set | frozenset):
        return sorted(map(repr, value))
    if isinstance(value, Message):
        return [value.role, value.text]
    if is_data(value) or (is_all_data and hasattr(value, "__dict__") and not isinstance(value, enum.Enum)):
        members = list(_members_of(value).items())
        return [[str(name), _outline_of(item, outer, is_all_data=is_all_data)] for name, item in members]
    return repr(value) if isinstance(value, _VALUES) else type(value).__name__
