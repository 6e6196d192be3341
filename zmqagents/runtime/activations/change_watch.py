"""Decides whether a call that can't be rolled back may be cancelled when its caller gives up.

Without the agent's lock, nothing can undo a handler's changes, so cancelling it could commit half a transfer. It is
therefore cancelled only if it has changed nothing since it began. Otherwise it is *spared*: it finishes, as it does in
AutoGen, and a retry gets its outcome.

The state is compared when the call begins, and when its caller gives up. While handlers overlap, it is also compared
around their steps, as in ``interleaving.py``. So a long poll is not spared for another handler's change, and no deposit
hides a debit of the same amount. A change of unknown origin, such as a task's, counts for all running calls. So does a
state that can't be compared.

*Rejected:* ``per_agent=1`` by default, as in Orleans, since AutoGen's handlers may wait for each other.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from typing import Any

from zmqagents.runtime.activations.activation import Activation
from zmqagents.runtime.activations.interleaving import MAX_STEPS, EndStep, Stepwise, snapshot_of

MAX_COMPARED_BYTES = 16 << 10
"""A larger state is encoded only for a deadline or a cancellation: a burst of calls shares one snapshot otherwise."""


class StepObserver:
    """Keeps the changes of one handler's steps from counting for the watched calls that run beside it."""

    __slots__ = ("_activation", "_has_own_changes", "_steps")
    _own_watches = 0

    def __init__(self, activation: Activation) -> None:
        self._activation = activation
        self._steps = 0
        self._has_own_changes = False

    def begin_step(self) -> EndStep:
        """Compare the state before a step, and return the callback for its end; None if no other call is watched."""
        if self._activation.watched_calls == self._own_watches or self._steps == MAX_STEPS:
            return None
        self._steps += 1
        _count_changes(self._activation)
        return self._end_step

    def _end_step(self) -> None:
        activation = self._activation
        before = activation.seen_changes
        if _count_changes(activation) != before and activation.seen_digest is not None:
            activation.seen_changes = before
            self._has_own_changes = True


class ChangeWatch(StepObserver):
    """Watches an agent's state during one call. Create it just before the handler's first step.

    Args:
        activation: The agent's instance.
        lineage: The tickets that wait for the call.
        has_other_effects: Returns whether the handler has done something elsewhere that its retry would repeat.
        has_deadline: Whether its caller may give up at a deadline.
    """

    __slots__ = ("_changes", "_has_other_effects", "_lineage", "is_running", "is_spared")
    _own_watches = 1

    def __init__(
        self,
        activation: Activation,
        lineage: Collection[int],
        has_other_effects: Callable[[], bool],
        *,
        has_deadline: bool,
    ) -> None:
        super().__init__(activation)
        self._lineage = lineage
        self._has_other_effects = has_other_effects
        self._changes = _count_changes(activation, at_any_size=has_deadline)
        self.is_running = True
        self.is_spared = False
        """Whether the handler goes on although its caller has given up."""
        activation.watched_calls += 1

    def end(self) -> None:
        """Note that the handler has returned or raised."""
        self.is_running = False
        self._activation.watched_calls -= 1
        del self._activation, self._has_other_effects  # a caller's token may refer to this watch for much longer

    def has_changed(self) -> bool:
        """Return whether the handler may have changed anything since it began."""
        if self._has_own_changes or self._has_other_effects():
            return True
        return _count_changes(self._activation, at_any_size=True) != self._changes

    def spare_if_changed(self) -> bool:
        """Decide about a running handler whose caller has given up, and return whether it is spared."""
        others = self._activation.other_changes
        # A re-entrant call is rolled back with the holder that has made it, whose retry repeats it.
        if others is not None and others.rolls_back_with_holder(self._lineage):
            return self.is_spared
        self.is_spared = self.is_spared or self.has_changed()
        return self.is_spared


async def run_observed(activation: Activation, handle: Callable[..., Awaitable[Any]], message: Any, ctx: Any) -> Any:
    """Run a handler that has no watch itself, but begins beside a watched call."""

    async def run() -> Any:
        return await handle(message, ctx=ctx)

    return await Stepwise(run(), StepObserver(activation).begin_step)


def _count_changes(activation: Activation, *, at_any_size: bool = False) -> int:
    """Compare the agent's state with the last one seen, and return how often it has differed or was unknown."""
    digest = None
    if not activation.handlers_running and activation.is_stored:
        digest = activation.digest
        activation.seen_bytes = 0
    elif at_any_size or max(activation.stored_bytes, activation.seen_bytes) <= MAX_COMPARED_BYTES:
        state = snapshot_of(activation.agent)
        if state is not None:
            digest = hash(state)
            activation.seen_bytes = len(state)
    if digest is None or digest != activation.seen_digest:
        activation.seen_changes += 1
    activation.seen_digest = digest
    return activation.seen_changes
