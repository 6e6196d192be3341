"""Defines the state machine of a handler within one attempt: its phases, events and transition table.

A handler's phase exists only in memory. The state machine of the stored job is in ``life_cycle.py``.

An ``Interruption``, such as a suspension or a timeout, can be requested at any time and has no phase of its own. It
cancels the handler's asyncio task if the current phase is in ``INTERRUPTIBLE``, and the phase changes when that task
ends. Cancelling the job itself does have phases, because the handler keeps running to clean up.
"""

from __future__ import annotations

from enum import IntEnum, auto


class HandlerPhase(IntEnum):  # every step looks the phase up in sets, and an IntEnum hashes faster than an Enum
    """The life-cycle phases of a job's or reminder's handler within one attempt."""

    NEW = auto()
    """The attempt is reading its message, or has ended before its start was stored."""
    QUEUED = auto()
    """The handler is waiting for its lock, for a slot or, as a poison candidate, for the ``Quarantine``."""
    STARTING = auto()
    """The attempt's start is being written to the store."""
    RUNNING = auto()
    DORMANT = auto()
    """The job is suspended in the store, but its handler stays in memory; see ``attempt/dormancy.py``."""
    CANCELLING = auto()
    """The job is cancelled, but the handler first receives the outcomes that preceded the cancellation."""
    CLEANING_UP = auto()
    """The handler has received its job's cancellation, and may run steps in ``except`` and ``finally`` blocks."""
    DRAINING = auto()
    """The handler has raised an exception, and the attempt is waiting for running steps to finish."""
    DRAINING_CANCELLED = auto()
    """The handler has ended without receiving its job's cancellation, and steps are still running."""
    DRAINING_CLEANUP = auto()
    """A cancelled job's handler has ended its clean-up, and the attempt waits for steps that are still running."""
    ENDED = auto()
    """The handler has returned, was interrupted or used no steps, so the attempt waited for none."""
    DRAINED = auto()
    EVICTED = auto()
    """The dormant handler has ended instead of resuming. The job remains suspended in the store."""
    CANCEL_MISSED = auto()
    """The handler has ended without ever receiving its job's cancellation."""
    CLEANED_UP = auto()


class HandlerEvent(IntEnum):
    """The events that move an attempt's handler from one ``HandlerPhase`` to the next."""

    DISPATCH = auto()
    ADMIT = auto()
    RUN = auto()
    ABORT = auto()
    """The attempt was interrupted while storing its start. The write succeeded, but the handler won't run."""
    SLEEP = auto()
    CANCEL = auto()
    DELIVER_CANCEL = auto()
    DRAIN = auto()
    END = auto()


P, E = HandlerPhase, HandlerEvent

# A test holds the diagram in ARCHITECTURE.md to this table.
TABLE: dict[HandlerPhase, dict[HandlerEvent, HandlerPhase]] = {
    P.NEW: {E.DISPATCH: P.QUEUED},
    P.QUEUED: {E.ADMIT: P.STARTING, E.END: P.NEW},
    P.STARTING: {E.RUN: P.RUNNING, E.ABORT: P.ENDED, E.END: P.NEW},
    P.RUNNING: {E.SLEEP: P.DORMANT, E.CANCEL: P.CANCELLING, E.DRAIN: P.DRAINING, E.END: P.ENDED},
    P.DORMANT: {E.RUN: P.RUNNING, E.END: P.EVICTED},
    P.CANCELLING: {E.DELIVER_CANCEL: P.CLEANING_UP, E.DRAIN: P.DRAINING_CANCELLED, E.END: P.CANCEL_MISSED},
    P.CLEANING_UP: {E.DRAIN: P.DRAINING_CLEANUP, E.END: P.CLEANED_UP},
    P.DRAINING: {E.END: P.DRAINED},
    P.DRAINING_CANCELLED: {E.DELIVER_CANCEL: P.DRAINING_CLEANUP, E.END: P.CANCEL_MISSED},
    P.DRAINING_CLEANUP: {E.END: P.CLEANED_UP},
}

UNSTARTED = frozenset([P.NEW, P.QUEUED, P.STARTING])
"""The phases before the store has recorded the attempt's start."""
INTERRUPTIBLE = frozenset([P.QUEUED, P.RUNNING, P.DORMANT, P.CANCELLING, P.CLEANING_UP])
"""The phases in which cancelling the attempt's task can't abort a write of the message's record."""
CANCEL_PENDING = frozenset([P.CANCELLING, P.DRAINING_CANCELLED, P.CANCEL_MISSED])
"""The phases in which a cancelled job's handler has not received CancelledError. No step or wait begins."""
CANCEL_DELIVERED = frozenset([P.CLEANING_UP, P.DRAINING_CLEANUP, P.CLEANED_UP])
"""The phases after the handler has received its job's cancellation. Steps may run, but the job can't suspend."""
CANCELLED = CANCEL_PENDING | CANCEL_DELIVERED
WINDING_DOWN = frozenset([P.DRAINING, P.DRAINING_CANCELLED, P.DRAINING_CLEANUP, P.DRAINED, P.CANCEL_MISSED])
"""The phases after a handler has failed or been cancelled, while its asyncio tasks may still run.

Those tasks may finish their running steps. They may begin new steps only to clean up after a cancellation.
"""
CLOSED = frozenset([P.ENDED, P.DRAINED, P.EVICTED, P.CANCEL_MISSED, P.CLEANED_UP])
"""The final phases, in which tasks that outlive the handler can't write to the journal."""


def next_phase(phase: HandlerPhase, event: HandlerEvent) -> HandlerPhase:
    """Return the phase that follows ``event``. Raises RuntimeError if the table forbids the event in this phase."""
    if (following := TABLE.get(phase, {}).get(event)) is not None:
        return following
    if event is E.END:  # every exit from an attempt ends the handler, which may have ended already or never begun
        return phase
    raise RuntimeError(f"{event.name} can't happen to a handler in {phase.name}")
