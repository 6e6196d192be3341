"""Commits a step's changes to its agent's state with the step, and stops a replay that would repeat other changes.

A replay skips a finished step, so its changes are stored in the same transaction as its result. Those of a failed step
wait until the job goes on from that failure, with another step or a wait. If the attempt fails instead, they are rolled
back with it where that is possible, since the step runs again.

A replay makes the changes outside steps again. That is right only if they were rolled back. So it is watched up to its
*horizon*: the last entry before which such a change may have been committed. With ``per_agent=1``, that is the last
step that has committed other changes than its own. Without it, that is the journal's end, unless the previous attempt
had the agent to itself and was rolled back.
"""

from __future__ import annotations

from collections.abc import Coroutine
from functools import partial
from typing import Any

from zmqagents.errors import StateError
from zmqagents.runtime.activations.interleaving import Stepwise
from zmqagents.runtime.durable.core.differences import DifferenceKind
from zmqagents.runtime.durable.core.entries import Entry, Path, label_of
from zmqagents.runtime.durable.replay.agent_state import AgentState, names_of
from zmqagents.runtime.durable.replay.control import AttemptView, Control
from zmqagents.runtime.durable.replay.journal import Journal

_ROLLBACK: Path = (("the rollback of the state", 0),)


class StepChanges:
    """Tracks the changes that one attempt's steps make to a persisted agent's state."""

    def __init__(self, attempt: AttemptView, journal: Journal, control: Control) -> None:
        self._attempt = attempt
        self._journal = journal
        self._control = control
        self.uncommitted: list[Entry] = []
        """This attempt's stored steps whose changes are not committed: failed ones, or those of an interleaved job."""
        self._horizon = -1

    # -- running steps -----------------------------------------------------------------------------------------

    async def watch[T](self, state: AgentState, step: Entry, call: Coroutine[Any, Any, T]) -> T:
        """Run a step's function, and record the state keys that it changes in ``step.changed``."""
        order = self._control.order
        # With the lock, a concurrent step's change had better be committed early than be lost.
        watch = state.begin_watch(lambda: order.is_sequential or state.is_exclusive)
        before = watch.last
        try:
            return await (call if watch.is_alone else Stepwise(call, watch.begin_resumption))
        finally:
            if changes := state.end_watch(watch):
                step.changed = names_of(changes)
                step.has_other_changes |= not state.is_committed(before)

    async def hold(self) -> bytes | None:
        """Block the journal's writes, and return the state for ``commit``; None if it can't be committed."""
        state = self._attempt.state
        if state is None or not state.may_commit:
            return None
        await self._journal.hold()
        try:
            snapshot = await state.snapshot_for_commit()
        except BaseException as error:
            self._journal.unhold()
            if isinstance(error, StateError):  # the commit at the attempt's end reports it
                return None
            raise
        return snapshot

    def commit(self, snapshot: bytes, latest: Entry) -> None:
        """End a ``hold`` by storing the state with the journal's changes, the last of which is a step or a wait."""
        state = self._attempt.state
        if state is None:
            return
        # The handler's own code has run since those steps failed.
        latest.has_other_changes |= bool(self.uncommitted)
        self.uncommitted.append(latest)
        self.note_committed()
        state.note_commit(snapshot, has_other_changes=latest.has_other_changes)
        self._journal.write_with_state(latest, partial(state.commit, snapshot))

    def note_committed(self) -> None:
        """Note that the journal's next write comes with the state."""
        for step in self.uncommitted:
            if step.changed:
                step.committed, step.changed, step.role = step.changed, "", "commit"
                self._journal.amend(step)
        self.uncommitted.clear()

    def note_loss(self) -> None:
        """Mark the uncommitted changes as lost, so that no replay goes on without them."""
        for step in self.uncommitted:
            step.has_lost_changes = True
            self._journal.amend(step)

    def kept(self) -> str:
        """Return a sentence for a failed job's error on the changes that it keeps; empty if there are none."""
        steps = [entry for entry in self._journal.entries.within(()) if entry.committed]
        if not steps:
            return ""
        others = f", and those of {len(steps) - 1} more steps" if len(steps) > 1 else ""
        return f"The agent's state keeps the changes of {label_of(steps[0])} to {steps[0].committed}{others}"

    # -- replaying ---------------------------------------------------------------------------------------------

    async def stands(self, replayed: Entry) -> bool:
        """Return whether the stored outcome of a step with uncommitted changes stands. If they are lost, it may not."""
        state, job = self._attempt.state, self._journal.job
        if state is None:
            return True
        if not (state.is_exclusive or replayed.has_lost_changes or job.was_lost_since(replayed.ended_ms)):
            return True
        # Nothing has followed it, or its changes would be committed. So it can simply run again.
        if replayed.outcome == "failed" and state.may_commit:
            return False
        change = f"{label_of(replayed)} has changed {replayed.changed}"
        if await self._control.settle(DifferenceKind.CHANGE_LOST, change) == "run":
            return False
        replayed.changed = ""
        self._journal.amend(replayed)
        return True

    def must_watch_replay(self, *, is_exclusive: bool) -> bool:
        """Find the replay's horizon, and return whether it has one."""
        journal = self._journal
        mixed = (entry.index for entry in journal.entries.within(()) if entry.has_other_changes and not entry.changed)
        self._horizon = max(mixed, default=-1)
        if not is_exclusive:
            note = journal.entries.find("note", _ROLLBACK)
            starts, horizon = (0, 0) if note is None or note.rollback is None else note.rollback
            was_rolled_back = starts == journal.job.starts - 1 and note is not None
            self._horizon = max(self._horizon, horizon if was_rolled_back else journal.loaded_count - 1)
        return self._horizon >= 0

    def note_rollback(self) -> None:
        """Store that this attempt's changes outside steps are rolled back, so that the next may make them again."""
        journal = self._journal
        journal.append(Entry("note", _ROLLBACK, journal.now_ms(), rollback=(journal.job.starts, self._horizon)))
        self.note_loss()

    def is_at_horizon(self, stored: Entry) -> bool:
        """Return whether the handler's code after this entry has had no committed effect on the state."""
        return stored.index >= self._horizon

    async def check_replay(self) -> None:
        """Stop watching the replay. If it has changed the state, undo that and stop the job."""
        state = self._attempt.state
        if state is None or not (changes := state.end_replay()):
            return
        if self._control.decision != "run":
            await state.undo(changes)
        await self._control.settle(DifferenceKind.CHANGE_REPEATED, names_of(changes))
