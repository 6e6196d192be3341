"""The function with which an application's fakes report their effects to a crash test."""

from __future__ import annotations

from collections.abc import Callable, Hashable

listeners: list[Callable[[str, tuple[object, ...], Hashable], None]] = []
"""The listener of the current run, if any. A context variable would not reach the threads of a fake HTTP server."""


def effect(name: str, *details: object, key: Hashable = None) -> None:
    """Tell ``crash_test`` that a fake of an external service has acted. Outside a crash test, do nothing.

    Call it from any thread, before the fake changes data of its own: if the caller is a worker that has already been
    killed, this raises ``CancelledError``.

    Args:
        name: The action, such as ``"charge"``.
        *details: The request, such as the customer and the amount.
        key: The request's idempotency key. A repeat with the same name and key doesn't count, and fails the test if its
            details differ.
    """
    for listener in listeners:
        listener(name, details, key)
