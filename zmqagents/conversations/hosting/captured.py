"""Finds state that a factory has created for one agent, and that no snapshot of the conversation includes.

Such an agent must stay in memory: a second call of the factory would start that state afresh. Only comparison can tell
what a factory creates from what it reuses, so whatever its first result has too counts as shared.

A framework's own objects are configuration, or part of the snapshot, except for those in ``_STATEFUL``. They reach the
application's objects through functions and subclasses. Whatever those capture counts as state, unless it is immutable.
An immutable value that differs from the first result's may name state elsewhere, as a folder's path does, or be just a
time. It keeps no agent in memory, but the log names it when one is lost.

An object is inspected when it is new, so the cost doesn't depend on the length of the conversation.
"""

from __future__ import annotations

import dis
import gc
import logging
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from datetime import date, time, timedelta, tzinfo
from enum import Enum
from functools import lru_cache, partial
from inspect import unwrap
from numbers import Number
from pathlib import PurePath
from re import Pattern
from types import BuiltinMethodType, CellType, CodeType, FunctionType, MethodType, ModuleType, NoneType
from typing import Any
from uuid import UUID

from autogen_core import AgentId

MAX_OBJECTS = 50_000  # some 50 ms; an agent with more stays in memory

_FRAMEWORKS = ("agent_framework", "autogen_", "langchain", "langgraph", "pydantic_ai")
_STATEFUL = frozenset(
    {
        "AzureAIAgent",
        "BackgroundAgentsProvider",
        "BaseStore",
        "CodeExecutor",
        "FunctionalWorkflowAgent",
        "MCPServer",
        "MCPTool",
        "MCPToolset",
        "McpWorkbench",
        "Memory",
        "MultimodalWebSurfer",
        "OpenAIAssistantAgent",
        "ReplayChatCompletionClient",
    }
)
"""The frameworks' classes whose instances remember something that their agent doesn't save."""
_MODELS = frozenset({"BaseChatClient", "BaseLanguageModel", "ChatCompletionClient", "Model", "RunnableBinding"})
"""The frameworks' classes that the application's code may capture: they have no history."""
_SAVING_METHODS = ("save_state", "on_checkpoint_save")
_CONSTRUCTORS = ("__init__", "__post_init__", "model_post_init")
_IMMUTABLE = (str, bytes, Number, NoneType, Enum, date, time, timedelta, tzinfo, PurePath, Pattern, UUID, AgentId)
_GLOBAL = (type, ModuleType, logging.Logger)


class Captures:
    """The objects of a factory's result, without those that its ``first`` result has."""

    def __init__(self, agent: object, first: Captures | None = None) -> None:
        self._shared: Mapping[int, object] = {} if first is None else first._objects  # noqa: SLF001
        self._objects: dict[int, object] = {}
        """The visited objects by id, retained so that no id is reused."""
        self.state = ""
        """A description of some state that the agent would lose; empty if there is none."""
        self.readers: dict[str, list[Callable[[], object]]] = {}
        """Functions that return the application's own state, by its description."""
        self.varying = ""
        """A description of a captured immutable value that the first result lacks; empty if there is none."""
        self._constants: set[object] = set()
        self._first_constants = None if first is None else first._constants  # noqa: SLF001
        self._pending: list[tuple[object, str]] = [(agent, "the factory")]
        """The objects to visit, each with the application code that captured it; empty if a framework holds it."""
        self._agent = agent
        self._walk()

    def _walk(self) -> None:
        seen: set[tuple[int, bool]] = set()
        while self._pending:
            value, captor = self._pending.pop()
            visit = id(value), bool(captor)
            if captor and isinstance(value, _IMMUTABLE):
                self._note_constant(value, f"a {type(value).__name__} that {captor} uses")
            if isinstance(value, _IMMUTABLE + _GLOBAL) or id(value) in self._shared or visit in seen:
                continue
            if len(seen) >= MAX_OBJECTS:
                self._found("more objects than can be inspected")
                return
            seen.add(visit)
            self._objects[id(value)] = value
            self._visit(value, captor)

    def _found(self, state: str, read: Callable[[], object] | None = None) -> None:
        self.state = self.state or state
        if read is not None:
            self.readers.setdefault(state, []).append(read)

    def _note_constant(self, value: object, description: str) -> None:
        with suppress(TypeError):  # a subclass may be unhashable
            self._constants.add(value)
            if self._first_constants is not None and value not in self._first_constants:
                self.varying = self.varying or description

    def _add(self, values: Any, captor: str = "") -> None:
        self._pending += ((value, captor) for value in values)

    def _visit(self, value: Any, captor: str) -> None:
        if isinstance(value, FunctionType):
            self._visit_function(value)
        elif isinstance(value, MethodType):
            self._add([value.__func__])
            is_frameworks = isinstance(value.__func__, FunctionType) and _is_frameworks(value.__func__)
            # A method of the framework's own subclass is judged with its class.
            owner: Any = type(value.__self__)
            is_captured = not is_frameworks and not _framework_bases(owner)
            self._add([value.__self__], captor or (value.__name__ if is_captured else ""))
        elif isinstance(value, BuiltinMethodType):
            self._add([value.__self__], value.__name__)
        elif isinstance(value, partial):
            self._add([value.func], captor)
            is_frameworks = isinstance(value.func, FunctionType) and _is_frameworks(value.func)
            self._add([*value.args, *value.keywords.values()], "" if is_frameworks else "a partial function")
        elif isinstance(value, tuple | frozenset):
            self._add(value, captor)
        elif isinstance(value, dict | list | set | deque) and not captor:
            self._add(value.values() if isinstance(value, dict) else value)
        else:
            self._visit_instance(value, captor)

    def _visit_function(self, function: FunctionType) -> None:
        captor = "" if _is_frameworks(function) else f"{function.__name__}()"
        self._add([*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()], captor)
        code = function.__code__
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            if captor and name in _assigned(code, "STORE_DEREF"):
                self._found(f"the variable {name!r} of {captor}", partial(_contents_of, cell))
            with suppress(ValueError):  # it is not assigned yet
                if captor and isinstance(cell.cell_contents, _IMMUTABLE):
                    self._note_constant(cell.cell_contents, f"the variable {name!r} of {captor}")
                self._add([cell.cell_contents], captor)

    def _visit_instance(self, value: object, captor: str) -> None:
        cls: Any = type(value)  # mypy takes no class for Hashable
        bases = _framework_bases(cls)
        if not bases:
            # Anything else that a framework's object holds is internal, such as a lock or an HTTP client.
            if captor or (callable(value) and _application_methods(cls)):
                self._found(f"a {cls.__name__}" + (f" that {captor} uses" if captor else ""), lambda: value)
            return
        if not bases.isdisjoint(_STATEFUL):
            self._found(f"a {cls.__name__}")
        elif value is self._agent and cls.__name__ == "RemoteAgent":  # closing it deletes its remote conversation
            self._found("a RemoteAgent")
        elif captor and value is not self._agent and bases.isdisjoint(_MODELS):
            self._found(f"a {cls.__name__} that {captor} uses")
        self._add(gc.get_referents(value))
        methods = _application_methods(cls)
        if not any(name in _SAVING_METHODS for name, _ in methods):  # else the class says itself what its state is
            self._visit_subclass(value, methods)

    def _visit_subclass(self, value: object, methods: tuple[tuple[str, FunctionType], ...]) -> None:
        owner = type(value).__name__
        attributes = getattr(value, "__dict__", {})
        for name, method in methods:
            self._add([method])
            if name == "close":
                self._found(f"whatever {owner}.close() releases")
            assigned = _assigned(method.__code__, "STORE_ATTR")
            if name not in _CONSTRUCTORS:
                for attribute in sorted(assigned):
                    self._found(f"the attribute {attribute!r} of {owner}", partial(attributes.get, attribute))
            # A method can also change what a constructor or a field has stored.
            self._add((attributes[used] for used in method.__code__.co_names if used in attributes), owner)


def _contents_of(cell: CellType) -> object:
    with suppress(ValueError):  # it is not assigned
        return cell.cell_contents
    return None


def _is_frameworks(function: FunctionType) -> bool:
    """Return whether a function belongs to a framework or to this library, whose wrappers hold no conversation state.

    The check reads its globals, since a decorator copies ``__module__``.
    """
    return str(function.__globals__.get("__name__")).startswith((*_FRAMEWORKS, "zmqagents."))


@lru_cache(maxsize=1_024)
def _framework_bases(cls: type[Any]) -> frozenset[str]:
    return frozenset(base.__name__ for base in cls.__mro__ if str(base.__module__).startswith(_FRAMEWORKS))


@lru_cache(maxsize=1_024)
def _application_methods(cls: type[Any]) -> tuple[tuple[str, FunctionType], ...]:
    """Return the methods that the application has defined in the class and its bases, below any framework class."""
    return tuple((name, method) for base in _application_classes(cls) for name, method in _methods(base))


def _application_classes(cls: type[Any]) -> Iterator[type[Any]]:
    library = {
        ancestor for base in cls.__mro__ if str(base.__module__).startswith(_FRAMEWORKS) for ancestor in base.__mro__
    }
    for base in cls.__mro__:
        if base not in library and str(base.__module__).partition(".")[0] not in ("zmqagents", "typing", "pydantic"):
            yield base


def _methods(cls: type[Any]) -> Iterator[tuple[str, FunctionType]]:
    for name, member in vars(cls).items():
        if isinstance(member, FunctionType):
            with suppress(ValueError):  # a cycle of wrappers
                if isinstance(inner := unwrap(member), FunctionType):
                    yield name, inner


@lru_cache(maxsize=1_024)
def _assigned(code: CodeType, operation: str) -> frozenset[str]:
    """Return the names that this code, or a function in it, assigns with this operation."""
    names = {instruction.argval for instruction in dis.get_instructions(code) if instruction.opname == operation}
    return frozenset(
        names.union(*(_assigned(inner, operation) for inner in code.co_consts if isinstance(inner, CodeType)))
    )
