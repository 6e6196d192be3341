"""The options of ``host``, and the checks that need no agent."""

from __future__ import annotations

import math
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from dataclasses import dataclass, field, fields, replace
from typing import Any, TypeAlias

from zmqagents.config import Concurrency, check_number
from zmqagents.conversations.context import TurnContext
from zmqagents.conversations.hosting.publishing import OnTurnEnded
from zmqagents.errors import ConfigError
from zmqagents.runtime.api.agents import Migrate

_Given: TypeAlias = Mapping[str, Any]
OptionsOf: TypeAlias = Callable[
    [TurnContext],
    _Given
    | Awaitable[_Given]
    | Iterator[_Given]
    | AsyncIterator[_Given]
    | AbstractContextManager[_Given]
    | AbstractAsyncContextManager[_Given],
]

MAX_TIMEOUT_S = 1e10  # three centuries, so that a record can hold the deadline

_KEY_LISTS = ("input_keys", "output_keys", "shared_state", "persisted_fields")
_FUNCTIONS = {
    "migrate": "a state and its version",
    "options": "the turn and returns them",
    "on_turn_ended": "a TurnEnded",
}


@dataclass(frozen=True, kw_only=True)
class HostOptions:
    """The options of ``host``, each under the name of its parameter. An invalid one raises ConfigError."""

    limits: Concurrency = field(default_factory=Concurrency)
    expire_s: float | None = None
    version: int | None = None
    migrate: Migrate | None = None
    max_history: int | None = None
    max_replaceable: int = 1
    stream: bool | None = None
    options: OptionsOf | None = None
    approvers: Mapping[str, str] = field(default_factory=dict)
    media_types: Sequence[str] | None = None
    frontend_tools: bool = False
    idle_s: float | None = None
    input_keys: Sequence[str] | None = None
    output_keys: Sequence[str] | None = None
    shared_state: Sequence[str] | None = None
    reasoning: bool = False
    citations: bool = False
    publish_to: str | None = None
    on_turn_ended: OnTurnEnded | None = None
    answer_timeout_s: float | None = None
    approvers_see_message: bool = False
    persisted_fields: Sequence[str] | None = None
    keep_failed: bool = True

    @classmethod
    def of(cls, arguments: Mapping[str, Any]) -> HostOptions:
        """Pick and check the options among the arguments of ``host``, and copy those that the caller could change."""
        given = _fields_among(cls, arguments)
        if given["approvers"] is None:
            del given["approvers"]
        options = cls(limits=Concurrency(**_fields_among(Concurrency, arguments)), **given)
        key_lists: dict[str, Any] = {name: sorted(given[name]) for name in _KEY_LISTS if given[name] is not None}
        return replace(options, approvers=dict(options.approvers), **key_lists)

    def __post_init__(self) -> None:
        _check_seconds("idle_s", self.idle_s, math.inf)
        _check_seconds("answer_timeout_s", self.answer_timeout_s, MAX_TIMEOUT_S)
        if self.media_types is not None and not _are_media_types(self.media_types):
            raise ConfigError(f"media_types={self.media_types!r:.80}: write a list, such as ['text/plain', 'image/*']")
        if not _has_only_names(self.approvers):
            raise ConfigError(f"approvers={self.approvers!r:.80}: write a group per tool, as {{'refund': 'managers'}}")
        for name in _KEY_LISTS:
            if (keys := getattr(self, name)) is not None and not _are_keys(keys):
                raise ConfigError(f"{name}={keys!r:.80}: write a list, such as ['language']")
        if self.publish_to is not None and not _is_topic_type(self.publish_to):
            raise ConfigError(f"publish_to={self.publish_to!r:.80}: write a topic type, such as 'turns'")
        if self.max_history is not None:
            _check_count("max_history", self.max_history, "turns")
        _check_count("max_replaceable", self.max_replaceable, "messages")
        for name in ("frontend_tools", "reasoning", "citations", "approvers_see_message", "keep_failed"):
            if not isinstance(getattr(self, name), bool):
                raise ConfigError(f"{name}={getattr(self, name)!r:.80}: write True or False")
        if not isinstance(self.stream, bool | None):
            raise ConfigError(f"stream={self.stream!r:.80}: write True or False")
        for name, arguments in _FUNCTIONS.items():
            if (function := getattr(self, name)) is not None and not callable(function):
                raise ConfigError(f"{name}={function!r:.80}: write a function that takes {arguments}")


def _fields_among(cls: type[Any], arguments: Mapping[str, Any]) -> dict[str, Any]:
    return {option.name: arguments[option.name] for option in fields(cls) if option.name in arguments}


def _check_count(name: str, count: object, unit: str) -> None:
    if type(count) is not int or count < 1:
        raise ConfigError(f"{name}={count!r}: write a number of {unit}, 1 or more")


def _check_seconds(name: str, given_s: float | None, most_s: float) -> None:
    if given_s is not None:
        check_number(name, given_s, math.ulp(0.0), most_s, "write a number of seconds above 0, or None")


def _are_media_types(values: object) -> bool:
    if not isinstance(values, list | tuple) or not values:
        return False
    return all(isinstance(value, str) and re.fullmatch(r"[a-z*]+/[a-z0-9.+*-]+", value) for value in values)


def _is_topic_type(value: object) -> bool:
    return isinstance(value, str) and re.fullmatch(r"[\w.:=-]+", value) is not None


def _are_keys(values: object) -> bool:
    return isinstance(values, list | tuple | set | frozenset) and all(isinstance(value, str) for value in values)


def _has_only_names(groups: object) -> bool:
    if not isinstance(groups, Mapping):
        return False
    return all(isinstance(name, str) and name and name.isprintable() for name in (*groups, *groups.values()))
