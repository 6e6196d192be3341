"""Makes a forgotten ``await`` an error where it would otherwise be a decision.

Every coroutine is true, so ``if ask("Pay?", kind="approval"):`` would pay without asking. A coroutine's truth can't be
changed, so these functions return a proxy. Frameworks choose whether to await by ``inspect.iscoroutinefunction`` and
``inspect.iscoroutine``, so both the function and the proxy pass for what they wrap.

``if pending:`` on a stored coroutine is the same operation as that mistake, so it is refused too. Therefore only
``ask`` and the waits that return a result are guarded. A step's coroutine is an ordinary one.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Coroutine, Generator
from functools import update_wrapper
from types import CoroutineType, FunctionType
from typing import Any, cast


def must_be_awaited[FunctionT: Callable[..., Coroutine[Any, Any, Any]]](function: FunctionT) -> FunctionT:
    """Decorate a coroutine function: using its coroutine as a condition raises TypeError."""
    return cast("FunctionT", _GuardedFunction(function))


class _GuardedFunction:
    def __init__(self, function: Callable[..., Coroutine[Any, Any, Any]]) -> None:
        self._function = function
        update_wrapper(self, function)

    def __call__(self, /, *args: Any, **kwargs: Any) -> _GuardedCoroutine:
        return _GuardedCoroutine(self._function(*args, **kwargs), self.__name__)

    @property  # type: ignore[misc]  # it is only read
    def __class__(self) -> type:
        return FunctionType

    def __getattr__(self, name: str) -> Any:
        return getattr(self._function, name)

    def __reduce__(self) -> str:
        return cast("str", self.__qualname__)  # as for a function, a copy is the object itself

    def __repr__(self) -> str:
        return repr(self._function)


class _GuardedCoroutine(Coroutine[Any, Any, Any]):
    __slots__ = ("__weakref__", "_coroutine", "_name")

    def __init__(self, coroutine: Coroutine[Any, Any, Any], name: str) -> None:
        self._coroutine = coroutine
        self._name = name

    def __await__(self) -> Generator[Any, None, Any]:
        """Return this proxy. Python's own wrapper has no ``cr_await``, so a stack would end at it."""
        return cast("Generator[Any, None, Any]", self)

    def __next__(self) -> Any:
        return self._coroutine.send(None)

    def __iter__(self) -> _GuardedCoroutine:
        return self

    def send(self, value: Any) -> Any:
        return self._coroutine.send(value)

    def throw(self, *exception: Any) -> Any:
        return self._coroutine.throw(*exception)

    def close(self) -> None:
        self._coroutine.close()

    @property  # type: ignore[misc]  # it is only read
    def __class__(self) -> type:
        return CoroutineType

    def __getattr__(self, name: str) -> Any:
        return getattr(self._coroutine, name)

    def __bool__(self) -> bool:
        """Raise TypeError, except for a task's ``repr``, which tests its coroutine for truth."""
        if sys._getframe(1).f_globals.get("__name__") == "asyncio.base_tasks":  # noqa: SLF001, TID251
            return True
        raise self._mistake()

    def __eq__(self, other: object) -> bool:
        """Raise TypeError for a string or a number, as in ``ask(...) != "no"``.

        asyncio compares coroutines only with each other.
        """
        if isinstance(other, (str, int, float)):
            raise self._mistake()
        return self is other

    __hash__ = object.__hash__

    def _mistake(self) -> TypeError:
        if getattr(self._coroutine, "cr_await", None) is None and not getattr(self._coroutine, "cr_running", False):
            self._coroutine.close()  # it has not started, and a warning would follow the error
        return TypeError(
            f"{self._name}(...) was not awaited, so it has no result: write `await {self._name}(...)`. To test whether"
            " a variable holds the coroutine, write `is not None`"
        )
