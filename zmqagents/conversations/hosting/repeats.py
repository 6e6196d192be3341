"""Notices when a replay changes a factory's state again, as a hook or an event handler outside steps does.

Until its first step runs, a replay only does what an earlier attempt has done. On the agent that has made that attempt,
whatever changes meanwhile has changed twice.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from zmqagents.conversations.context import TurnContext

MAX_LEVELS = 3  # an object, its dictionary of lists, and their items


class WatchedTurn(TurnContext):
    """A turn that, after a call of ``watch``, reports the state that its replay changes."""

    _on_caught_up: Callable[[], None] | None = None
    _has_replayed = False

    def watch(self, state: Mapping[str, list[Callable[[], object]]], warn: Callable[[str], None]) -> None:
        """Call ``warn`` with the description of each state that the replay changes.

        ``state`` maps each description to the functions that read that state.
        """

        def outlines() -> dict[str, object]:
            return {name: [_outline_of(read(), MAX_LEVELS) for read in readers] for name, readers in state.items()}

        def compare() -> None:
            for name, outline in outlines().items():
                if outline != before[name]:
                    warn(name)

        before = outlines()
        self._on_caught_up = compare

    async def step[T](self, name: str, function: Callable[[], Awaitable[T]], **options: Any) -> T:
        """Run or replay a step, comparing the watched state before the first step that runs."""

        def run() -> Awaitable[T]:
            compare = self._on_caught_up
            self._on_caught_up = None
            if compare is not None and self._has_replayed:
                compare()
            return function()

        result = await super().step(name, run, **options)
        self._has_replayed = True  # or else it has run, and the watch is over
        return result


def _outline_of(value: object, levels: int) -> object:
    """Return a copy that can be compared without calling the application's ``__eq__`` methods."""
    if type(value) in (str, bytes, int):
        return type(value), value
    if type(value) is float:  # NaN is not equal to itself
        return repr(value)
    if levels and isinstance(value, dict):
        return [(_outline_of(key, 0), _outline_of(item, levels - 1)) for key, item in list(value.items())]
    if levels and isinstance(value, list | tuple | set | deque):
        return [_outline_of(item, levels - 1) for item in list(value)]
    if levels == MAX_LEVELS and hasattr(value, "__dict__"):
        return _outline_of(dict(vars(value)), levels)
    return id(value)
