"""Decides whether a call that can't be rolled back may be cancelled when its caller gives up.

Without the agent's lock, nothing can undo a handler's changes, so cancelling it could commit half a transfer. It is
therefore cancelled only if the agent's state has not changed since it began. Otherwise it is *spared*: it finishes, as
it does in AutoGen, and a retry gets its outcome. A state that can't be compared counts as changed.

The state is compared when the call begins, when another handler begins beside it, and when its caller gives up. The
second comparison finds a debit that a later deposit of the same amount would hide.

*Rejected:* ``per_agent=1`` by default, as in Orleans, since AutoGen's handlers may wait for each other.
"""

from __future__ import annotations

from collections.abc import Collection

from zmqagents.runtime.activations.activation import Activation
from zmqagents.runtime.activations.interleaving import at_once

MAX_COMPARED_BYTES = 16 << 10
"""Only a call with a deadline encodes a larger state as it begins: a burst of calls shares one snapshot otherwise."""


class ChangeWatch:
    """Watches an agent's state during one call. Create it just before the handler's first step.

    Args:
        activation: The agent's instance.
        lineage: The tickets that wait for the call.
        has_deadline: Whether its caller may give up at a deadline.
    """

    __slots__ = ("_activation", "_changes", "_lineage", "is_running", "is_spared")

    def __init__(self, activation: Activation, lineage: Collection[int], *, has_deadline: bool) -> None:
        self._activation = activation
        self._lineage = lineage
        self._changes = count_changes(activation, at_any_size=has_deadline)
        self.is_running = True
        self.is_spared = False
        """Whether the handler goes on although its caller has given up."""
        activation.watched_calls += 1

    def end(self) -> None:
        """Note that the handler has returned or raised."""
        self.is_running = False
        self._activation.watched_calls -= 1
        del self._activation  # a caller's token may refer to this watch for much longer

    def has_changed(self) -> bool:
        """Return whether the state may have changed since the handler began."""
        return count_changes(self._activation, at_any_size=True) != self._changes

    def spare_if_changed(self) -> bool:
        """Decide about a running handler whose caller has given up, and return whether it is spared."""
        others = self._activation.other_changes
        # A re-entrant call is rolled back with the holder that has made it, whose retry repeats it.
        if others is not None and others.rolls_back_with_holder(self._lineage):
            return self.is_spared
        self.is_spared = self.is_spared or self.has_changed()
        return self.is_spared


def count_changes(activation: Activation, *, at_any_size: bool = False) -> int:
    """Compare the agent's state with the last one seen, and return how often it has differed or was unknown."""
    digest = None
    if not activation.handlers_running and activation.is_stored:
        digest = activation.digest
        activation.seen_bytes = 0
    elif at_any_size or max(activation.stored_bytes, activation.seen_bytes) <= MAX_COMPARED_BYTES:
        state = at_once(activation.encoded_state())
        if state is not None:
            digest = hash(state)
            activation.seen_bytes = len(state)
    if digest is None or digest != activation.seen_digest:
        activation.seen_changes += 1
    activation.seen_digest = digest
    return activation.seen_changes
