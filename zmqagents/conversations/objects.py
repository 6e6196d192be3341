"""Creates, copies and inspects the application's objects."""

from __future__ import annotations

import copy
import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from types import NoneType
from typing import Any

from zmqagents._tasks import setting
from zmqagents.runtime.api.serialization import JsonList
from zmqagents.runtime.api.users import acting_as

_IMMUTABLE = frozenset({str, int, float, bool, NoneType})

is_in_factory = ContextVar("zmqagents_in_factory", default=False)
"""Whether the factory of a hosted agent is running."""


@contextmanager
def in_factory() -> Iterator[None]:
    """Mark the block as a hosted agent's factory, so that an adapter can tell new objects from reused ones."""
    with setting(is_in_factory, value=True), acting_as(None):  # its agent may go on to serve other users
        yield


def call_factory(factory: Callable[[], Any]) -> Any:
    """Call the synchronous factory of a hosted agent."""
    with in_factory():
        return factory()


def copied(value: Any) -> Any:
    """Return a deep copy, several times faster than ``copy.deepcopy`` for plain data."""
    if type(value) is dict:
        return {key: item if type(item) in _IMMUTABLE else copied(item) for key, item in value.items()}
    if type(value) in (list, JsonList):
        return [item if type(item) in _IMMUTABLE else copied(item) for item in value]
    return copy.deepcopy(value)


def referenced_by(function: Any) -> Iterator[Any]:
    """Yield the objects that a tool's function is bound to, closes over or names as globals."""
    if isinstance(function, partial):
        yield from function.args
        yield from function.keywords.values()
        yield from referenced_by(function.func)
    elif inspect.ismethod(function):
        yield function.__self__
        yield from getattr(function.__self__, "__dict__", {}).values()
    elif inspect.isfunction(function := inspect.unwrap(function)):
        code = function.__code__
        names = function.__globals__
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # not assigned yet
                yield cell.cell_contents
        yield from (names[name] for name in code.co_names if name in names)


def is_shipped(value: object, *names: str) -> bool:
    """Return whether the value is an instance of a class of autogen-ext with one of these names."""
    return any(cls.__name__ in names and cls.__module__.startswith("autogen_ext.") for cls in type(value).__mro__)
