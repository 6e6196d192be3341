"""Applies the rule of replay to what a handler asks for.

    A replay must reach all the stored steps, with the same arguments, before anything new runs. Otherwise the job stops
    before it acts.

``identities.py`` finds each step's entry, ``unreached.py`` knows what is left, and ``Control.settle`` halts the job or
returns an operator's decision. With "keep", a stored outcome stands, and a new step gets that of the one whose place it
has taken. With "run", both run. Either lets the replay skip what it no longer reaches.

A turn's replay skips nodes on purpose, so only its arguments are compared. A node's are not, since a graph repeats the
model calls that they come from.
"""

from __future__ import annotations

from msgspec.structs import replace

from zmqagents.errors import SerializationError
from zmqagents.runtime.durable.core.differences import DifferenceKind
from zmqagents.runtime.durable.core.endings import Interruption
from zmqagents.runtime.durable.core.entries import UNDONE, Entry, Path, label_of
from zmqagents.runtime.durable.core.handler_life import CANCELLED
from zmqagents.runtime.durable.replay.control import AttemptView, Control
from zmqagents.runtime.durable.replay.digests import Arguments
from zmqagents.runtime.durable.replay.journal import Journal
from zmqagents.runtime.durable.replay.outcomes import StepPolicy
from zmqagents.runtime.durable.replay.scopes import Scope
from zmqagents.runtime.durable.replay.step_changes import StepChanges
from zmqagents.runtime.durable.replay.unreached import Unreached
from zmqagents.runtime.events.storage import step_prefix


class Comparison:
    """Compares one attempt's replay with its journal. Callers of the coroutines must count as an activity."""

    def __init__(self, attempt: AttemptView, journal: Journal, control: Control, changes: StepChanges) -> None:
        self._attempt = attempt
        self._journal = journal
        self._control = control
        self._changes = changes
        self._kept: dict[tuple[Path, str, bytes], tuple[Entry, Entry]] = {}
        """The entries that this replay has kept despite other arguments, each with an earlier copy, by ``_key_of``."""

    # -- what is stored ----------------------------------------------------------------------------------------

    async def outcome_for(
        self, scope: Scope, entry: Entry, stored: Entry | None, arguments: Arguments | None, policy: StepPolicy
    ) -> Entry | None:
        """Return the entry that a beginning step or wait continues, or None if it is new or has to run again."""
        unreached = scope.unreached
        if unreached is None:
            return stored
        is_compared = arguments is not None and policy.compares and not step_prefix.get()()
        if is_compared and self._kept and (stored is None or stored.arguments != entry.arguments):
            await self._check_not_shifted(entry)
        if stored is None:
            if is_compared and entry.attributes and arguments is not None:
                await self._has_same_objects(scope, entry, None, arguments)
            stored = await self._stand_in(scope, unreached, entry, policy)
            await self.reach(scope, stored or entry, is_renamed=True)
            return stored
        if entry.kind == "signal":
            await self._check_position(scope, unreached, entry, stored)
        stands = not is_compared or arguments is None or await self._has_same_arguments(scope, entry, stored, arguments)
        await self.reach(scope, stored)
        if not stands:
            scope.order.drop(stored)
        return stored if stands else None

    async def _has_same_arguments(self, scope: Scope, entry: Entry, stored: Entry, arguments: Arguments) -> bool:
        """Return whether the stored outcome stands, because the arguments are the same or an operator says so."""
        has_outcome = stored.has_result or (stored.has_ended and stored.outcome != "abandoned")
        if not has_outcome or stored.is_kept or stored.arguments in (b"", entry.arguments):
            return not entry.attributes or await self._has_same_objects(scope, entry, stored, arguments)
        kind = DifferenceKind.RECORDED if stored.is_marker else DifferenceKind.ARGUMENTS
        if await self._control.settle(kind, label_of(entry)) == "run":
            return False
        self._kept[_key_of(stored)] = stored, replace(stored)
        # Later replays tell concurrent steps apart by the present digests.
        stored.arguments, stored.closure, stored.attributes = entry.arguments, entry.closure, entry.attributes
        self.keep(stored)
        return True

    async def _check_not_shifted(self, entry: Entry) -> None:
        """Take an operator's "keep" back if it has given this step's outcome to another, such as an inserted item."""
        if _key_of(entry) not in self._kept or self._control.phase in CANCELLED:
            return
        for stored, before in self._kept.values():
            stored.arguments, stored.closure, stored.attributes = before.arguments, before.closure, before.attributes
            stored.is_kept = False
            self._journal.amend(stored)
        own, _ = self._kept[_key_of(entry)]
        await self._control.settle(DifferenceKind.SHIFTED, label_of(own))

    async def _has_same_objects(self, scope: Scope, entry: Entry, stored: Entry | None, arguments: Arguments) -> bool:
        other = scope.identities.other_object(entry, stored, arguments.objects)
        if other is None:
            return True
        if await self._control.settle(DifferenceKind.OBJECTS, label_of(other)) == "keep":
            self.keep(other)
            return True
        if other is not stored:  # the handler already has its outcome, so it takes another replay
            self._journal.reset([other])
            self._attempt.interrupt(Interruption.HAND_OVER)
            await self._control.halt()
        return False

    def keep(self, stored: Entry) -> None:
        """Store an operator's decision that an outcome stands."""
        if self._control.phase not in CANCELLED:
            stored.is_kept = True
            self._journal.amend(stored)

    async def _check_position(self, scope: Scope, unreached: Unreached, entry: Entry, stored: Entry) -> None:
        """Stop a replay that would give a signal to other code than has received it, as in a reordered loop."""
        is_early = stored.has_ended and stored.seen and unreached.awaits(stored.seen[-1])
        if is_early and stored.is_sequential and scope.order.is_only_task:
            await self.catch_up(scope, f"{label_of(entry)} would get its signal")

    async def stands(self, stored: Entry, loss: str) -> bool:
        """Return whether a step's stored outcome stands, although it lacks ``loss`` or its changes may be lost."""
        # An adapter's step, which has no ``arguments``, stores a record that the application never sees.
        if loss and stored.arguments and not stored.is_kept:
            text = f"{label_of(stored)} would be replayed without {loss}"
            if await self._control.settle(DifferenceKind.RESULT, text) == "run":
                return False
            self.keep(stored)
        return not stored.changed or await self._changes.stands(stored)

    async def settle_unreadable(self, error: SerializationError) -> None:
        """Stop the job at an outcome that no longer loads, which the handler would take for a failure of its step.

        Returns if the step is to run again. A clean-up gets the error.
        """
        if await self._control.settle(DifferenceKind.UNREADABLE, str(error)) != "run":
            raise error

    async def reach(self, scope: Scope, entry: Entry, *, is_renamed: bool = False) -> None:
        """Note that the handler has asked for an entry, and finish the replay if that was the last."""
        unreached = scope.unreached
        if unreached is None:
            return
        if not is_renamed and (taker := unreached.taker_of(entry)):
            await self._control.settle(DifferenceKind.ADDED, f"step {taker!r} was added before {label_of(entry)}")
        unreached.reach(entry)
        state = self._attempt.state
        is_last = scope.outer is None and unreached.first is None
        is_watched = state is not None and state.replay_watch is not None and scope.outer is None
        if is_watched and (self._changes.is_at_horizon(entry) or not self._control.is_replaying):
            await self._changes.check_replay()
        if is_last and self._attempt.effects is not None and self._attempt.effects.added:
            await self._changes.check_replay()
            await self._attempt.effects.send_added()

    # -- what is new -------------------------------------------------------------------------------------------

    async def _stand_in(self, scope: Scope, unreached: Unreached, entry: Entry, policy: StepPolicy) -> Entry | None:
        """Return the entry whose outcome a step or wait gets although it has none of its own, if any."""
        if policy.is_of_adapter or policy.is_added or self._attempt.is_turn:
            return None
        stand_in = unreached.renamed_to(entry) if entry.kind == "step" else None
        if stand_in is None and self._journal.job.rerun and entry.kind in ("step", "signal"):
            # An operator has rerun a step that the job had gone on from, so this need not be a batch.
            twin = scope.identities.later_twin(entry)
            if twin is not None and twin.has_ended:
                decision = await self._control.settle(DifferenceKind.UNCERTAIN, label_of(twin))
                stand_in = twin if decision == "keep" else None
        if stand_in is None and entry.kind == "step":
            stand_in = await self._replaced_by(scope, unreached, entry, policy)
        if stand_in is not None and not stand_in.renamed:
            unreached.rename(stand_in, entry)
        return stand_in

    async def _replaced_by(self, scope: Scope, unreached: Unreached, step: Entry, policy: StepPolicy) -> Entry | None:
        """Return the event that was moved into a new step, or what an operator keeps in the step's place."""
        missed, effects = unreached.first, self._attempt.effects
        if missed is None:
            return None
        may_have_moved = missed.effect == "event" and not policy.compares and self._control.changed != "run"
        if may_have_moved and not (effects and effects.changed_event(missed)):
            return missed
        if self._control.changed == "keep" and await self.until_caught_up(scope) is not None:
            return unreached.at_position_of(step)
        return None

    def is_catching_up(self, scope: Scope) -> bool:
        """Return whether new work has to wait, because the replay has yet to reach something in this scope."""
        unreached = scope.unreached
        if unreached is None or unreached.is_waived or scope.has_ended or self._attempt.is_turn:
            return False
        return unreached.first is not None and self._control.phase not in CANCELLED

    async def until_caught_up(self, scope: Scope) -> Entry | None:
        """Wait for the replay to catch up in this scope. If it won't, return the earliest entry that it misses."""
        if scope.unreached is None or not self.is_catching_up(scope):
            return None
        missed = await scope.unreached.until_reached(scope.order, self._attempt.timers)
        self._control.check_running()
        return missed if self.is_catching_up(scope) else None

    async def catch_up(self, scope: Scope, action: str, *, is_step: bool = False) -> None:
        """Hold new work back until the replay has caught up, and stop the job if it won't.

        ``action`` describes the work, as in "step 'ship' would run".
        """
        control, unreached = self._control, scope.unreached
        # Code that lacks a patch is blocked for that, which says more.
        if unreached is None or control.replaced_step:
            return
        if (missed := await self.until_caught_up(scope)) is not None:
            if is_step and control.changed == "keep" and (doubt := _doubt_of_renaming(unreached, action)):
                await control.settle(DifferenceKind.ADDED, doubt)  # the outcome may just as well be this step's
            kind, text = self._path_differs(action, missed)
            if is_step and missed.effect == "call":
                text += ' (if the step now makes that call, resume with changed="keep")'
            await control.settle(kind, text)
            unreached.waive()
        if control.difference is not None:
            await control.halt()
        unreached.confirm()
        if scope.outer is None:
            await self._changes.check_replay()
            if self._attempt.effects is not None and self._attempt.effects.added:
                await self._attempt.effects.send_added()

    def missed_at_end(self, scope: Scope, action: str) -> bool:
        """Make the job halt if a step's function or the handler has ended too early. Returns whether it has."""
        missed = scope.unreached.first if scope.unreached is not None and self.is_catching_up(scope) else None
        if missed is None or scope.unreached is None:
            return False
        if not self._control.decision:
            self._control.note_difference(*self._path_differs(action, missed))
        elif self._control.decision == "keep" and (doubt := _doubt_of_renaming(scope.unreached, action)):
            self._control.note_difference(DifferenceKind.ADDED, doubt)  # the step may begin another branch
        else:
            return False
        return True

    def _path_differs(self, action: str, missed: Entry) -> tuple[DifferenceKind, str]:
        effects = self._attempt.effects
        if missed.path == UNDONE:
            return DifferenceKind.UNDONE, missed.compensation
        if missed.effect == "event" and effects is not None and effects.changed_event(missed):
            return DifferenceKind.MESSAGE, label_of(missed)
        text = f"{action}, but the replay has not reached {label_of(missed)}"
        patch = next((note for note in self._control.unasked_patches.values() if note.index < missed.index), None)
        return DifferenceKind.PATH, text if patch is None else f"{text}, which follows {label_of(patch)}"


def _key_of(step: Entry) -> tuple[Path, str, bytes]:
    """Return a step's enclosing steps, name and arguments."""
    return step.path[:-1], step.path[-1][0], step.arguments


def _doubt_of_renaming(unreached: Unreached, action: str) -> str:
    """Describe a new step that has got a stored outcome, although the replay then didn't catch up; else return ""."""
    if (renaming := unreached.last_renaming()) is None:
        return ""
    stored, taker = renaming
    return f"step {taker!r} has got the outcome of {label_of(stored)}, and {action}"
