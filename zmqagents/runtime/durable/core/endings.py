"""Classifies an attempt's result from the way its handler ended.

Several causes can apply at once, such as a timeout and a shutdown. ``end_of`` decides which takes precedence.
"""

from __future__ import annotations

from enum import Enum, auto

from msgspec import Struct

from zmqagents.runtime.durable.core.message import DurableMessage


class Interruption(Enum):
    """The reason why the runtime cuts an attempt short."""

    CANCEL = auto()
    STOP = auto()
    HAND_OVER = auto()
    SUSPEND = auto()
    TIMEOUT = auto()


class HandlerEnd(Struct, frozen=True, gc=False):
    """The facts about how a handler ended, from which ``end_of`` classifies its attempt."""

    has_returned: bool
    was_cancelled: bool = False
    """Whether the handler raised CancelledError."""
    interruption: Interruption | None = None
    """The first interruption that was requested during the attempt, if any."""
    is_cut_off: bool = False
    """Whether this process is shutting down and has cancelled all its handlers."""
    is_leaving: bool = False
    """Whether a migration or a shutdown caused the handler's exception, which makes it an interruption."""


class AttemptEnd(Enum):
    """The ways in which an attempt can end."""

    RETURNED = auto()
    CLEANED_UP = auto()
    CANCELLED = auto()
    """The job was cancelled, and its handler has not run any clean-up steps in this attempt.

    For example, the cancellation arrived before the journal was loaded, or after the handler had ended.
    """
    TIMED_OUT = auto()
    INTERRUPTED = auto()
    FAILED = auto()


def end_of(message: DurableMessage, end: HandlerEnd) -> AttemptEnd:
    """Classify a started attempt, other than a suspension or a hand-over, by how its handler ended."""
    if end.has_returned:
        return AttemptEnd.CLEANED_UP if message.is_cleaning_up else AttemptEnd.RETURNED
    # A clean-up ends by passing its cancellation on. One that was cancelled for another reason has to run again.
    is_cut_short = end.is_cut_off or end.interruption not in (None, Interruption.CANCEL)
    if message.is_cleaning_up and end.was_cancelled and not is_cut_short:
        return AttemptEnd.CLEANED_UP
    if end.interruption is Interruption.CANCEL:
        return AttemptEnd.CANCELLED
    if end.interruption is Interruption.TIMEOUT:
        return AttemptEnd.TIMED_OUT
    if end.interruption is Interruption.STOP or end.is_cut_off or end.is_leaving:
        return AttemptEnd.INTERRUPTED
    return AttemptEnd.FAILED
