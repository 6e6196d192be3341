"""Transfers only what has changed in a session that belongs to the caller.

The host caches a copy, and both sides know its revision. If the copy is gone or differs, for instance because a
checkpoint was restored, the host asks for the whole state once.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import NoneType
from typing import Any, NamedTuple

from agent_framework import AgentSession, Message
from pydantic import BaseModel

from zmqagents.agent_framework.compat import is_state_type
from zmqagents.conversations.objects import copied
from zmqagents.errors import SerializationError
from zmqagents.runtime.api.serialization import encode_state

_UNCHANGED = frozenset({str, int, float, bool, NoneType, Message})


class _SeenMessage(NamedTuple):
    """A message, and its properties at that time: the framework's compaction changes them in place."""

    message: Message
    properties: dict[str, Any]


def snapshot(value: Any) -> Any:
    """Return a copy for later comparison. Only dictionaries and lists are copied."""
    if type(value) is dict:
        return {key: snapshot(item) for key, item in value.items()}
    if type(value) is list:
        return [snapshot(item) for item in value]
    return _SeenMessage(value, dict(value.additional_properties)) if type(value) is Message else value


def is_same(before: Any, now: Any) -> bool:
    """Return whether a state equals its snapshot."""
    if type(before) is _SeenMessage:
        return before.message is now and before.properties == now.additional_properties
    if before is now:
        return True
    if type(before) is not type(now):
        return False
    if type(now) is dict:
        return before.keys() == now.keys() and all(is_same(before[key], now[key]) for key in now)
    if type(now) is list:
        return len(before) == len(now) and all(map(is_same, before, now))
    return isinstance(now, str | int | float) and before == now


def changes_between(before: Any, now: Any, path: tuple[str | int, ...] = ()) -> list[list[Any]]:
    """Return the changes from a snapshot to this state: ``["set" | "drop" | "extend", path, value]`` each."""
    if type(before) is dict and type(now) is dict:
        found = [["drop", [*path, key], None] for key in before if key not in now]
        for key, item in now.items():
            found += (
                changes_between(before[key], item, (*path, key)) if key in before else [["set", [*path, key], item]]
            )
        return found
    if type(before) is list and type(now) is list and len(before) <= len(now):
        other = [index for index, item in enumerate(before) if not is_same(item, now[index])]
        if len(other) <= len(before) // 2:  # else the whole list is hardly longer
            found = [["set", [*path, index], now[index]] for index in other]
            return found + ([["extend", list(path), now[len(before) :]]] if len(now) > len(before) else [])
    return [] if is_same(before, now) else [["set", list(path), now]]


def apply_changes(state: dict[str, Any], changes: list[list[Any]]) -> None:
    """Apply the result of ``changes_between``."""
    for action, (*parents, name), value in changes:
        container: Any = state
        for parent in parents:
            container = container[parent]
        if action == "set":
            container[name] = value
        elif action == "drop":
            container.pop(name, None)
        else:
            container[name] = [*container[name], *value]


def check_state(session: AgentSession, name: str = "session.state") -> None:
    """Raise SerializationError if the session's state can't be stored and loaded unchanged."""
    _check(session.state, name)


def undo_unstorable(session: AgentSession, stored: Mapping[str, Any]) -> None:
    """Give each key that ``check_state`` would refuse its stored value, so that a failed turn can be kept."""
    for key, value in list(session.state.items()):
        try:
            _check({key: value}, "session.state")
        except SerializationError:
            del session.state[key]
            if key in stored["state"]:
                session.state[key] = read_state(copied(stored["state"][key]))


def _check(value: Any, path: str) -> None:
    """Follow the framework's ``to_dict``, which converts some values for good, and leaves others to the store."""
    cls = type(value)
    if is_state_type(cls) or cls.__module__.startswith("agent_framework"):  # which reads its own in either form
        return
    if isinstance(value, tuple):
        raise _unstorable(path, "a tuple would become a list, so use a list")
    if isinstance(value, BaseModel) or hasattr(value, "to_dict"):
        raise _unstorable(path, f"it would become a dictionary, so call register_state_type({cls.__name__})")
    if isinstance(value, Mapping | list):
        if isinstance(value, Mapping) and not all(isinstance(key, str) for key in value):
            raise _unstorable(path, "its keys would become strings, so use string keys")
        for key, item in value.items() if isinstance(value, Mapping) else enumerate(value):
            if type(item) not in _UNCHANGED:
                _check(item, f"{path}[{key!r}]")
        return
    try:
        encode_state({"value": value})
    except SerializationError:
        raise _unstorable(path, f"put only data there, or call register_state_type({cls.__name__})") from None


def _unstorable(path: str, remedy: str) -> SerializationError:
    return SerializationError(f"{path} can't be stored and loaded unchanged: {remedy}")


def write_state(value: Any) -> Any:
    """Return a part of a session's state as JSON, as the framework writes it."""
    session = AgentSession(session_id="written")
    session.state = {"value": value}
    return session.to_dict()["state"]["value"]


def read_state(value: Any) -> Any:
    """Rebuild a value from the result of ``write_state``."""
    return AgentSession.from_dict({"session_id": "read", "state": {"value": value}}).state["value"]
