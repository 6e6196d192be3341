"""Recognises the objects that a tool has changed in this process. One that survives an attempt has its change already.

Its value can't tell: a shared list may be empty again because someone has processed the item that the tool added.

References are weak. Python has none to lists, dictionaries or objects with slots, so the turn holds those.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context, ContextVar
from dataclasses import dataclass
from weakref import WeakSet, WeakValueDictionary

from zmqagents._platform import environment

HOLD_S = 600.0  # for a retry or an answer, which may never come to this process; a later one compares values

_by_token: WeakValueDictionary[str, object] = WeakValueDictionary()


@dataclass
class _Box:
    """A weakly referenceable wrapper for an object that supports no weak references."""

    contents: list[object]


class ChangedObjects:
    """The objects that the tools of one attempt have changed."""

    def __init__(self) -> None:
        self._boxes: list[_Box] = []
        self.lookups: WeakSet[Callable[[list[str]], object]] = WeakSet()
        """For each ongoing run, a function that returns the object at a path such as ``["deps", "notes"]``."""
        self.failure: Exception | None = None
        """Why a change that must be replayed can't be. The attempt must fail, even if its agent catches that."""

    def raise_failure(self) -> None:
        """Raise the ``failure``, if there is one."""
        if self.failure is not None:
            raise self.failure

    def token_of(self, changed: object) -> str:
        """Register a changed object, and return the token to store with its change."""
        token = environment.current.token_hex(16)
        try:
            _by_token[token] = changed
        except TypeError:
            self._boxes.append(box := _Box([changed]))
            _by_token[token] = box
        return token

    def has_survived(self, token: str, candidate: object) -> bool:
        """Return whether this is the object that got the token."""
        known = _by_token.get(token)
        if not isinstance(known, _Box):
            return known is not None and known is candidate
        self._boxes.append(known)  # so that it is released with this attempt's own
        return any(held is candidate for held in known.contents)

    def is_still_at(self, token: str, path: list[str]) -> bool:
        """Return whether a run of this attempt has the object that got the token, at this path."""
        return any(self.has_survived(token, look_up(path)) for look_up in self.lookups)

    def release(self) -> None:
        """Release the held objects at the end of the turn."""
        for box in self._boxes:
            box.contents.clear()

    def hold_for_replay(self) -> None:
        """Hold the objects for ``HOLD_S``, in case another attempt follows."""
        if self._boxes:  # a copy of the current context would retain the whole turn
            asyncio.get_running_loop().call_later(HOLD_S, self._boxes.clear, context=Context())


attempt_changed_objects: ContextVar[ChangedObjects] = ContextVar("zmqagents_changed_objects")


def current_changed_objects() -> ChangedObjects:
    """Return the running attempt's changed objects. Outside an attempt, the caller owns the result."""
    return attempt_changed_objects.get(None) or ChangedObjects()
