"""Distinguishes a turn's replayed code from its new code, for ``is_replaying``.

A job's own rule ends at its last stored outcome. That is too early for a framework's hooks: the one after that call has
run before, and so has the one before the call that failed or asked. Nor does the job know the steps of a paused turn.
So a turn is replaying until it begins new work: a step that runs, an answer that it has not had, or the end of a wait.

Concurrent calls cross that line separately. Each replayed call leaves a *mark* in its task's context, which links to
the mark before it. New work ends the marks that have led to it. So the hook after a replayed tool is still replaying
when the tool beside it runs, while the code that has started and awaited both is not.
"""

from __future__ import annotations

from collections.abc import Collection
from contextvars import ContextVar
from dataclasses import dataclass, field

from zmqagents.runtime.context import running_handler


@dataclass(eq=False)
class CatchUp:
    """The replay in one attempt at a turn."""

    due: Collection[str]
    """The recorded calls that it has yet to reach. The caller removes them."""
    is_endless: bool = False
    """Whether the attempt may begin no new work."""
    is_active: bool = False
    """Whether the attempt is running, and follows another."""
    handler: object = field(default_factory=running_handler)

    def first_mark(self) -> tuple[ContextVar[ReplayMark | None], ReplayMark]:
        """Return the context variable that the attempt has to set, and the mark with which it begins."""
        return replay_mark, ReplayMark(self)

    def note_replayed(self) -> None:
        """Count the caller's next lines as replayed."""
        replay_mark.set(ReplayMark(self, replay_mark.get()))


@dataclass(eq=False)
class ReplayMark:
    """A point of a replay, which holds until new work follows from it."""

    catch_up: CatchUp
    earlier: ReplayMark | None = None
    holds: bool = True


replay_mark: ContextVar[ReplayMark | None] = ContextVar("zmqagents_replay_mark", default=None)


def note_new_work() -> None:
    """Count the caller's next lines as new, and those of the tasks that have led to it."""
    mark = replay_mark.get()
    if mark is not None and not mark.catch_up.is_endless:
        replay_mark.set(None)
        while mark is not None:
            mark.holds = False
            mark = mark.earlier


def is_turn_replaying() -> bool:
    """Return whether the caller is in the replayed part of a turn."""
    mark = replay_mark.get()
    # A task that the turn has left behind, or the handler of an agent that it calls, has inherited the mark.
    if mark is None or not mark.catch_up.is_active or mark.catch_up.handler is not running_handler():
        return False
    # The task of a recorded call may begin only after the call beside it has turned out to be new.
    return mark.holds or bool(mark.catch_up.due)
