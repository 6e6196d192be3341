"""Notices that a local callee has added a tool call to a memory which outlasts its handler.

An answer would run that handler again, and replay the call into the same memory. Providers refuse a prompt that has one
call's id twice.

AutoGen's model contexts are followed wherever they are held. Other memories are the lists of messages that the agent
holds in its attributes, itself or in a session. A memory that the handler has created or reset is new in each call, and
doesn't count. Any other shows only when the answer's prompt has grown; see ``callee_recording.py``.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache, wraps
from itertools import islice
from typing import Any

from zmqagents._tasks import setting
from zmqagents.conversations.subclasses import wrap_subclasses

_MAX_DEPTH = 6  # the agent, a dictionary of sessions, one of them, its state, a provider's part of that, and its list
_MAX_ITEMS = 100  # of each dictionary
_MAX_OBJECTS = 1_000  # every local call of a turn pays for the search

_watching: ContextVar[Memories | None] = ContextVar("zmqagents_memories", default=None)


class Memories:
    """Watches the memories of one handler. Create it before that runs."""

    def __init__(self, agent: object) -> None:
        self._agent = agent
        self._lists_before = {id(found): (found, len(found)) for found in self._lists()}
        self.fresh_contexts: dict[int, object] = {}
        """The model contexts that the handler has created, cleared or loaded, by id."""
        self.grown_contexts: dict[int, object] = {}
        """Those that have gained the result of a tool."""

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Follow the model contexts that the block uses."""
        _patch_model_contexts()
        with setting(_watching, self):
            yield

    def has_gained_tool_call(self) -> bool:
        """Return whether a memory that was there before is still in its place, and has gained the result of a tool."""
        if self.grown_contexts.keys() - self.fresh_contexts.keys():
            return True
        for found in self._lists():
            if id(found) in self._lists_before:
                _, length = self._lists_before[id(found)]
                if any(map(_has_tool_result, found[length:])):
                    return True
        return False

    def _lists(self) -> list[list[Any]]:
        reached = _reached_from(getattr(self._agent, "__dict__", {}), _MAX_DEPTH)
        return [value for value in islice(reached, _MAX_OBJECTS) if type(value) is list]


@cache
def _patch_model_contexts() -> None:
    from autogen_core.model_context import ChatCompletionContext  # noqa: PLC0415 - slow to import

    renewing = dict.fromkeys(("__init__", "clear", "load_state"), _renewing)
    wrap_subclasses(ChatCompletionContext, {**renewing, "add_message": _adding})


def _renewing(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    def renew(self: object, *arguments: Any, **options: Any) -> Any:
        if (memories := _watching.get()) is not None:
            memories.fresh_contexts[id(self)] = self
        return original(self, *arguments, **options)

    if inspect.iscoroutinefunction(original):
        inspect.markcoroutinefunction(renew)
    return renew


def _adding(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    async def add_message(self: object, *arguments: Any, **options: Any) -> Any:
        memories = _watching.get()
        if memories is not None and any(map(_has_tool_result, (*arguments, *options.values()))):
            memories.grown_contexts[id(self)] = self
        return await original(self, *arguments, **options)

    return add_message


def _reached_from(value: Any, depth: int) -> Iterator[Any]:
    yield value
    if depth and isinstance(value, dict):
        for item in list(islice(value.values(), _MAX_ITEMS)):
            yield from _reached_from(item, depth - 1)
    elif depth and type(value).__name__ == "AgentSession":  # of Agent Framework, which need not be installed
        yield from _reached_from(getattr(value, "state", None), depth - 1)


def _has_tool_result(message: object) -> bool:
    """Return whether this is a message with a tool's result, in the form of any framework."""
    if isinstance(message, dict):
        return message.get("type") == "function_call_output"
    if type(message).__name__ == "FunctionExecutionResultMessage":
        return True
    members = getattr(message, "__dict__", {})
    parts = members.get("parts") or members.get("contents")
    if not isinstance(parts, list):
        return False
    kinds = (getattr(part, "part_kind", None) or getattr(part, "type", None) for part in parts)
    return any(kind in ("tool-return", "function_result") for kind in kinds)
