"""Carries the changes in ``deps`` or a graph's context from a run that ends with requests to the run that resumes it.

No replay lies between the two, and ``options`` creates a new object. So the state holds what differs between the object
from ``options`` and that at the run's end, whether a tool, a hook or an earlier run of the exchange has changed it. A
replay's rules apply to these changes: a value that ``options`` has loaded afresh prevails.

*Rejected:* storing the object whole. It holds clients and secrets, and a stored balance would go stale during the wait.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from zmqagents._tasks import setting
from zmqagents.conversations.replay.changed_objects import ChangedObjects, attempt_changed_objects
from zmqagents.conversations.replay.deps import DepsWatcher
from zmqagents.conversations.replay.recording import Recording
from zmqagents.conversations.replay.values import MUTABLE_CONTAINERS
from zmqagents.errors import SerializationError

CHANGES = "exchange_changes"
"""The member of the state that has them, while requests are open."""


class ExchangeChanges:
    """Watches one run's object, such as ``{"deps": deps}``, but not the ``lasting`` paths, which the state stores."""

    def __init__(self, roots: dict[str, Any], lasting: Collection[list[str]] = ()) -> None:
        self._roots = roots
        self._watcher = DepsWatcher(roots, ignored=lasting)
        self._watcher.begin()

    async def restore(self, state: Mapping[str, Any], recording: Recording) -> None:
        """Make the changes that the answered run has left in this state. Stops the turn if that would lose data."""
        watcher = DepsWatcher(self._roots)
        watcher.apply(state.get(CHANGES, []))
        await watcher.stop_if_data_is_lost(recording)

    def state_members(self, by_tools: Collection[tuple[str, ...]] | None = None) -> dict[str, Any]:
        """Return what to add to a state with requests. Raises SerializationError if changed data can't be stored.

        Args:
            by_tools: The paths that this run's tools have changed, if those are known.
        """
        changed_objects = ChangedObjects()  # those of the attempt are released when it succeeds
        with setting(attempt_changed_objects, changed_objects):
            changes = [change for change in self._watcher.take_changes() if not _is_use_of_client(change)]
        if by_tools is not None:  # other conversations may have changed an object that all of them share
            fields = {path[:2] for path in by_tools}
            changes = [change for change in changes if "lost" not in change or tuple(change["path"][:2]) in fields]
        for change in changes:
            if "found_data" in change and not self._may_be_shared(change):
                raise SerializationError(
                    f"the change of {'.'.join(change['path'])} can't be stored until the request is answered:"
                    f" {change['lost']}. Use dataclasses or models, keep only an id, or make the attribute private"
                )
        changed_objects.hold_for_replay()
        return {CHANGES: changes} if changes else {}

    def _may_be_shared(self, change: dict[str, Any]) -> bool:
        """Return whether the changed object is like a repository, which the answer may get again. It checks that."""
        return change["is_in_place"] and not isinstance(self._watcher.look_up(change["path"]), MUTABLE_CONTAINERS)


def _is_use_of_client(change: dict[str, Any]) -> bool:
    return "lost" in change and change["is_in_place"] and "found_data" not in change
