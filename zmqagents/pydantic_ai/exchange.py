"""Carries the changes in ``deps`` from a run that ends with requests to the run that gets their answers.

No replay lies between the two, and ``options`` creates new ``deps``. So the state holds what differs between the
``deps`` from ``options`` and those at the run's end, whether a tool, a hook or an earlier run of the exchange has
changed it. A replay's rules apply to these changes: a value that ``options`` has loaded afresh prevails.

*Rejected:* storing ``deps`` whole. They hold clients and secrets, and a stored balance would go stale during the wait.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from zmqagents._tasks import setting
from zmqagents.conversations import TurnContext
from zmqagents.conversations.replay.changed_objects import ChangedObjects, attempt_changed_objects
from zmqagents.conversations.replay.deps import DepsWatcher
from zmqagents.conversations.replay.values import MUTABLE_CONTAINERS
from zmqagents.errors import SerializationError

DEPS_CHANGES = "deps_changes"
"""The member of the state that has them, while requests are open."""


class ExchangeChanges:
    """Watches the ``deps`` of one run, except for the ``lasting`` paths, which the state stores anyway."""

    def __init__(self, turn: TurnContext, deps: Any, lasting: Collection[list[str]]) -> None:
        self._turn = turn
        self._roots = {"deps": deps}
        self._watcher = DepsWatcher(self._roots, ignored=lasting)
        self._watcher.begin()

    async def restore(self) -> None:
        """Make the changes that the answered run has left. Stops the turn if that would lose data."""
        watcher = DepsWatcher(self._roots)
        watcher.apply(self._turn.state.get(DEPS_CHANGES, []))
        await watcher.stop_if_data_is_lost(self._turn.recording)

    def state_members(self, by_tools: Collection[tuple[str, ...]]) -> dict[str, Any]:
        """Return what to add to the state. Raises SerializationError if a tool has left data that can't be stored."""
        changed_objects = ChangedObjects()  # those of the attempt are released when it succeeds
        with setting(attempt_changed_objects, changed_objects):
            changes = self._watcher.take_changes()
        fields = {path[:2] for path in by_tools}
        # Outside this run's tools, other conversations may have changed an object that all of them share.
        changes = [change for change in changes if "lost" not in change or tuple(change["path"][:2]) in fields]
        changes = [change for change in changes if not _is_use_of_client(change)]
        for change in changes:
            if "found_data" in change and not self._may_be_shared(change):
                raise SerializationError(
                    f"a tool's change of {'.'.join(change['path'])} can't be stored until the request is answered:"
                    f" {change['lost']}. Use dataclasses or models, keep only an id, or make the attribute private"
                )
        changed_objects.hold_for_replay()
        return {DEPS_CHANGES: changes} if changes else {}

    def _may_be_shared(self, change: dict[str, Any]) -> bool:
        """Return whether the changed object is like a repository, which the answer may get again. It checks that."""
        return change["is_in_place"] and not isinstance(self._watcher.look_up(change["path"]), MUTABLE_CONTAINERS)


def _is_use_of_client(change: dict[str, Any]) -> bool:
    return "lost" in change and change["is_in_place"] and "found_data" not in change
