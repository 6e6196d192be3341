"""The function with which an application's fakes report their effects to a crash test."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Hashable
from contextlib import AbstractContextManager, ExitStack
from typing import NamedTuple, overload


class ReportedEffect(NamedTuple):
    """One call of ``effect``."""

    name: str
    details: tuple[object, ...]
    key: Hashable
    may_repeat: bool
    has_apply: bool

    def __str__(self) -> str:
        return f"{self.name}({', '.join(map(repr, self.details)):.200})"


listeners: list[Callable[[ReportedEffect], AbstractContextManager[None]]] = []
"""The listener of the current run, if any. A context variable would not reach the threads of a fake HTTP server."""


@overload
def effect(name: str, *details: object, key: Hashable = None, may_repeat: bool = False, apply: None = None) -> None: ...
@overload
def effect[T](
    name: str, *details: object, key: Hashable = None, may_repeat: bool = False, apply: Callable[[], T]
) -> T: ...
def effect[T](
    name: str, *details: object, key: Hashable = None, may_repeat: bool = False, apply: Callable[[], T] | None = None
) -> T | None:
    """Tell ``crash_test`` that a fake of an external service acts, and return the result of ``apply``.

    Call it from any thread. It raises ``CancelledError`` in a worker that is killed here, or has been killed already.
    Outside a crash test, it only calls ``apply``.

    Args:
        name: The action, such as ``"charge"``.
        *details: The request, such as the customer and the amount.
        key: The request's idempotency key. A repeat with the same name and key doesn't count, and fails the test if its
            details differ.
        may_repeat: Accepts that a crash repeats the effect, as with a mail service that has no keys. With given
            details, it must happen once without a crash, and at most once more for each crash. A ``check`` doesn't see
            those repeats. To find such an effect outside a step, pass ``always_replay=True`` to ``crash_test``.
        apply: The fake's own lines, which no kill separates from the effect. It is also called for a repeat. Without
            it, the lines that follow the call could be the fake's, so a kill that skips them can only give a warning.

    Raises:
        TypeError: ``apply`` is asynchronous.
    """
    with ExitStack() as stack:
        for listener in listeners:
            stack.enter_context(listener(ReportedEffect(name, details, key, may_repeat, has_apply=apply is not None)))
        result = None if apply is None else apply()
        if inspect.iscoroutine(result):
            result.close()
            raise TypeError(
                f"apply= of effect {name!r} must be synchronous, or a kill could come between recording the effect and"
                " applying it"
            )
        return result
