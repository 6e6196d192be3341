"""Records what a step has changed in the objects of its run, and makes the same changes in a replay.

A hosted agent's session belongs to the attempt. Any other object, such as a tool's keyword argument or a local callee's
session, may have outlived the attempt or be shared with other turns. Its member is restored only if this attempt has
found it as the recorded one did.

A change of data that can't be stored stops the replay. Any other that it can't restore, such as a new client, gives a
warning. The step has finished, and doesn't run again.
"""

from __future__ import annotations

import dataclasses
import datetime
import enum
import numbers
import pathlib
import time
import uuid
from collections import deque
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from agent_framework import AgentSession, Message
from pydantic import BaseModel

from zmqagents.agent_framework import checkpoints
from zmqagents.agent_framework.compat import is_state_type
from zmqagents.agent_framework.sessions import read_state, write_state
from zmqagents.conversations.context import TurnContext
from zmqagents.conversations.replay.changed_objects import current_changed_objects
from zmqagents.conversations.replay.rows import ROW_REMEDY, is_lazy, is_mapped, row_of, without_committed
from zmqagents.conversations.replay.values import MUTABLE_CONTAINERS, Packed, holds_only_data, pack, refill, unpack
from zmqagents.conversations.turn import digest_of
from zmqagents.conversations.upgrades.digests import all_digests
from zmqagents.errors import SerializationError
from zmqagents.runtime.api.current_job import warn_of_tool_change
from zmqagents.runtime.api.serialization import decode_state, encode_state, is_json

UNSTORABLE = (TypeError, ValueError, RecursionError)

_WHOLE = ""  # the only member of a container other than a dictionary
_SCALARS = frozenset({str, bytes, int, float, bool, type(None)})
_VALUES = (datetime.date, datetime.time, datetime.timedelta, enum.Enum, numbers.Number, pathlib.PurePath, uuid.UUID)


@dataclasses.dataclass
class _Attempt:
    """What the steps of an attempt share."""

    initial: dict[str, dict[Any, list[str | None]]] = dataclasses.field(default_factory=dict)
    """The ``_digests_of`` each container's members, before the first step that could change them."""
    applied: dict[tuple[object, Any], int] = dataclasses.field(default_factory=dict)
    """The order of each member's last replayed change. Of parallel steps, the last to finish has the changes of all."""
    sessions: dict[int, tuple[object, dict[str, str]]] = dataclasses.field(default_factory=dict)
    """The state of each of a callee's sessions, by its ``id``, with the digests of its members before any step."""


_attempts: WeakKeyDictionary[TurnContext, _Attempt] = WeakKeyDictionary()


@dataclasses.dataclass(frozen=True)
class Container:
    """An object whose members a step may change."""

    value: Any
    includes: Callable[[Any, Any], bool] = lambda _name, _member: True
    is_shared: bool = False
    """Whether other turns usually change it too, so that a replay is expected to find other values."""
    in_place: Collection[str] = ()
    """The members whose attributes a step has changed. A callee's handler may refer to such an object."""

    def members(self) -> dict[Any, Any]:
        """Return the watched members by name."""
        if isinstance(self.value, list | set | deque):
            return {_WHOLE: self.value}
        members = without_committed(self.value, _members_of(self.value))
        return {name: member for name, member in members.items() if self.includes(name, member)}

    def assign(self, name: Any, new: Any) -> None:
        """Set a member. A container is changed in place, since others, such as a context provider, refer to it."""
        old: Any = self.members().get(name)
        if type(old) is type(new) and isinstance(old, MUTABLE_CONTAINERS):
            refill(old, new)
        elif type(old) is type(new) and name in self.in_place and hasattr(old, "__dict__"):
            vars(old).update(vars(new))
            if isinstance(old, BaseModel):  # for exclude_unset
                old.model_fields_set.update(new.model_fields_set)
                object.__setattr__(old, "__pydantic_extra__", new.model_extra)
        elif isinstance(self.value, dict):
            self.value[name] = new
        else:
            object.__setattr__(self.value, name, new)

    def drop(self, name: Any) -> None:
        """Remove a member, if it is there."""
        (self.value if isinstance(self.value, dict) else getattr(self.value, "__dict__", {})).pop(name, None)


class StepEffects:
    """The changes that one step makes. Create it before the step, also in a replay."""

    def __init__(self, turn: TurnContext, session: AgentSession | None, containers: Mapping[str, Container]) -> None:
        self._turn = turn
        self._attempt = _attempts.setdefault(turn, _Attempt())
        self._session = Container({} if session is None else session.state)
        self._containers = containers
        self._before: dict[str | None, dict[Any, Any]] = {}
        self._session_before: dict[Any, Any] = {}
        self._lost: list[str] = []
        self._lost_data: dict[str, list[Any]] = {}
        """For each text in ``_lost`` that is about data, its container's label and the member's name and digest."""
        self._changed_objects = current_changed_objects()
        for label in containers.keys() - self._attempt.initial.keys():
            self._attempt.initial[label] = {
                name: _digests_of(member) for name, member in containers[label].members().items()
            }
        state = self._session.value
        if turn.is_callee and id(state) not in self._attempt.sessions:
            digests = {str(name): digest_of(outline) for name, outline in self._outline(None).items()}
            self._attempt.sessions[id(state)] = state, digests

    def begin(self) -> None:
        """Take a snapshot just before the step runs."""
        self._before = {label: self._outline(label) for label in (None, *self._containers)}
        self._session_before = self._session.members()

    def lose(self, what: str, error: Exception) -> None:
        """Record that the step's change of ``what`` can't be stored."""
        self._lost.append(f"a replayed step's change of {what} is not made again: {error!s:.200}")

    def _lose_member(self, label: str | None, name: Any, value: Any, error: Exception) -> None:
        self.lose(f"session.state[{name!r}]" if label is None else f"{name!r} in {label}", error)
        # A single object may be a client that consists of an address and a key.
        if is_data(value) and holds_only_data(value):
            self._lost_data[self._lost[-1]] = [label, name, label and self._initial(label, name)[0]]

    def dump(self) -> dict[str, Any]:
        """Return the changes since ``begin``."""
        changed, dropped = self._changes(None)
        record: dict[str, Any] = {"changed": {}, "dropped": dropped, "order": time.time_ns()}
        for name, value in changed.items():
            try:
                if self._turn.is_callee and not _needs_frameworks_form(value):
                    record.setdefault("packed", {})[str(name)] = pack(value)
                else:
                    _dump_session_member(record, str(name), value)
            except UNSTORABLE as error:
                self._lose_member(None, name, value, error)
        if self._turn.is_callee and (changed or dropped):
            record["found"] = {str(name): self._initial_in_session(name) for name in (*changed, *dropped)}
            record["in_place"] = [str(name) for name in changed if changed[name] is self._session_before.get(name)]
            record["session_token"] = self._changed_objects.token_of(self._session.value)
        for label in self._containers:
            self._dump_container(record, label)
        has_own_objects = any(not self._containers[label].is_shared for label in record.get("tokens", ()))
        self._turn.recording.scope().has_changes = bool(changed or dropped or has_own_objects)
        return record | ({"lost": self._lost, "lost_data": self._lost_data} if self._lost else {})

    def _dump_container(self, record: dict[str, Any], label: str) -> None:
        changed, dropped = self._changes(label)
        if changed or dropped:
            record.setdefault("tokens", {})[label] = self._changed_objects.token_of(self._containers[label].value)
        for name in (*changed, *dropped):
            try:
                value = [_dump_member(changed[name])] if name in changed else []
            except UNSTORABLE as error:
                self._lose_member(label, name, changed[name], error)
                continue
            record.setdefault("objects", []).append([label, name, self._initial(label, name)[0], value])

    async def replay(self, record: Mapping[str, Any]) -> None:
        """Apply the changes that ``dump`` has recorded."""
        for text in record.get("lost", ()):
            if text in record.get("lost_data", ()) and self._lacks_change(record, *record["lost_data"][text]):
                await self._turn.recording.stop_for("tool-change-lost", text)
            else:
                warn_of_tool_change("tool-change-lost", text)
        changed = read_state(record.get("changed", {}))
        changed |= {name: unpack(data) for name, data in record.get("packed", {}).items()}
        state = dataclasses.replace(self._session, in_place=record.get("in_place", ()))
        for name in (*changed, *record.get("dropped", ())):
            if "found" not in record or record["found"][str(name)] == self._initial_in_session(name):
                self._apply(id(state.value), state, name, [changed[name]] if name in changed else [], record["order"])
            elif not self._changed_objects.has_survived(record["session_token"], state.value):
                _warn_of_other_value(name, "session.state")
        for label, name, initial, value in record.get("objects", ()):
            if (container := self._containers.get(label)) is None:
                continue
            has_survived = self._changed_objects.has_survived(record.get("tokens", {}).get(label, ""), container.value)
            if is_mapped(container.value, name):
                if not has_survived:
                    warn_of_tool_change(
                        "row-change-skipped",
                        f"a replayed change of {name!r} in {label} is not made again: {ROW_REMEDY}",
                    )
            elif initial in self._initial(label, name):
                self._apply(label, container, name, checkpoints.load(value), record["order"])
            elif not has_survived and not container.is_shared:
                _warn_of_other_value(name, label)

    def _lacks_change(self, record: Mapping[str, Any], label: str | None, name: Any, initial: str | None) -> bool:
        """Return whether a member is known to be as the step had found it. Another value may have the change."""
        if label is None:
            return True
        container = self._containers.get(label)
        if container is None or self._changed_objects.has_survived(record["tokens"][label], container.value):
            return False
        return initial in self._initial(label, name) and not is_mapped(container.value, name)

    def _initial_in_session(self, name: Any) -> str | None:
        _, digests = self._attempt.sessions[id(self._session.value)]
        return digests.get(str(name))

    def _initial(self, label: str, name: Any) -> list[str | None]:
        return self._attempt.initial[label].get(name, [None])

    def _apply(self, label: object, container: Container, name: Any, value: list[Any], order: int) -> None:
        if self._attempt.applied.get((label, name), 0) <= order:
            self._attempt.applied[label, name] = order
            if value:
                container.assign(name, value[0])
            else:
                container.drop(name)

    def changed_members(self) -> list[Any]:
        """Return the names of the containers' members that have changed since ``begin``."""
        return [name for label in self._containers for name in self._changes(label)[0]]

    def _container(self, label: str | None) -> Container:
        return self._session if label is None else self._containers[label]

    def _outline(self, label: str | None) -> dict[Any, Any]:
        members = self._container(label).members()
        if label is None and self._turn.is_callee:  # nothing stores that session, so it may also hold services
            return {
                name: _outline_of(member, (), is_all_data=False, opaque=_written) for name, member in members.items()
            }
        return {name: _outline_of(member, (), is_all_data=label is None) for name, member in members.items()}

    def _changes(self, label: str | None) -> tuple[dict[Any, Any], list[Any]]:
        before, now, members = self._before[label], self._outline(label), self._container(label).members()
        changed = {name: members[name] for name in now if name not in before or before[name] != now[name]}
        return changed, [name for name in before if name not in now]


def _warn_of_other_value(name: Any, label: str) -> None:
    warn_of_tool_change(
        "tool-change-skipped",
        f"a replayed step's change of {name!r} in {label} is not made again: the attempt began with another value",
    )


def is_data(value: object) -> bool:
    """Return whether to watch the value for changes. Any other is a service outside the run, such as a client."""
    if is_lazy(value):
        return False
    is_instance = dataclasses.is_dataclass(value) and not isinstance(value, type)
    return is_instance or isinstance(value, dict | list | set | deque | BaseModel | AgentSession)


def _members_of(value: Any) -> Mapping[Any, Any]:
    if isinstance(value, dict):
        return value
    if hasattr(value, "__dict__") or not dataclasses.is_dataclass(value):
        return getattr(value, "__dict__", {})
    return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}


def dump_record(record: dict[str, Any]) -> dict[str, Any]:
    """Add a typed copy of the members whose types a journal would lose, such as a nested ``Counter``."""
    members = ((name, record.get(name)) for name in ("objects", "calls", "state", "workflows", "lost_data"))
    typed = {name: value for name, value in members if not is_json([value]) and _fits_a_state(value)}
    return record | {"typed": encode_state(typed).decode()} if typed else record


def load_record(record: dict[str, Any]) -> dict[str, Any]:
    """Restore the typed members that ``dump_record`` has added."""
    return record | decode_state(record["typed"].encode()) if "typed" in record else record


def _dump_member(value: Any) -> Any:
    """Convert a container's member for the journal. Raises TypeError rather than run a query."""
    for inner in Packed(value, extended=True).opaque:
        fields = dataclasses.fields(inner) if row_of(inner) and dataclasses.is_dataclass(inner) else ()
        if is_lazy(inner) or any(field.name not in vars(inner) for field in fields):
            raise TypeError(f"this {type(inner).__name__} is not fully loaded")
    return checkpoints.dump(value)


def _dump_session_member(record: dict[str, Any], name: str, value: Any) -> None:
    """Add a session's member to the record, also packed if the framework's form is not enough.

    That form turns a ``Counter`` or a tuple into plain JSON, and leaves unknown objects as they are.
    """
    written = write_state(value)
    is_written = _fits_a_state(written)
    if is_written:
        record["changed"][name] = written
    loses_types = not is_json([value]) and _fits_a_state(value)
    if loses_types or not is_written:
        record.setdefault("packed", {})[name] = pack(value)


def _needs_frameworks_form(value: Any) -> bool:
    """Return whether only the framework can rebuild the value. It makes an unregistered object a dict, or warns."""
    opaque = Packed(value, extended=True).opaque
    return bool(opaque) and all(is_state_type(type(inner)) for inner in opaque)


def _fits_a_state(value: Any) -> bool:
    try:
        encode_state({"value": value})
    except SerializationError:
        return False
    return True


def _digests_of(member: Any) -> list[str | None]:
    """Return each digest that a record may have of the member."""
    return all_digests(lambda extended: digest_of(_outline_of(member, (), is_all_data=False, extended=extended)))


def _name_of_class(value: object) -> str:
    return type(value).__name__


def _written(value: object) -> bytes | str:
    """Return an object as the framework writes it in a session, or the name of its class if it can't."""
    if is_state_type(type(value)):
        with suppress(Exception):  # the application's encoder may raise anything
            return encode_state({"value": write_state(value)})
    return _name_of_class(value)


def _outline_of(
    value: Any,
    outer: tuple[int, ...],
    *,
    is_all_data: bool,
    extended: bool = True,
    opaque: Callable[[Any], Any] = _name_of_class,
) -> Any:
    """Return a copy for comparison. A session holds nothing but data, in any class that was registered for it."""
    if type(value) in _SCALARS:
        return value
    if type(value) is Message and is_all_data:  # a long history must not be copied for each tool
        return id(value), dict(value.additional_properties)
    if id(value) in outer or is_lazy(value):
        return None if id(value) in outer else type(value).__name__
    outline = partial(_outline_of, outer=(*outer, id(value)), is_all_data=is_all_data, extended=extended, opaque=opaque)
    if extended and not is_all_data and is_data(value) and (row := row_of(value)):
        return [repr(row.key), outline(without_committed(value, vars(value)))]
    if isinstance(value, list | tuple) or (extended and isinstance(value, deque)):
        return [outline(item) for item in list(value)]
    if isinstance(value, set | frozenset):
        return sorted(map(repr, value))
    if isinstance(value, Message):
        return [value.role, value.text]
    if is_data(value) or (is_all_data and hasattr(value, "__dict__") and not isinstance(value, enum.Enum)):
        members = list(_members_of(value).items())
        return [[str(name), outline(item)] for name, item in members]
    if isinstance(value, _VALUES):
        return repr(value)
    packed = Packed(value, extended=extended)
    return opaque(value) if packed.opaque else packed.data
