"""What the end of a handler means for its attempt. Several causes may hold at once, and their order decides."""

from __future__ import annotations

from enum import Enum, auto

from msgspec import Struct

from zmqagents.runtime.durable.core.message import DurableMessage


class Interruption(Enum):
    """Why an attempt is ended from outside."""

    CANCEL = auto()
    STOP = auto()
    HAND_OVER = auto()
    SUSPEND = auto()
    TIMEOUT = auto()


class HandlerEnd(Struct, frozen=True, gc=False):
    """The facts."""

    has_returned: bool
    was_cancelled: bool = False
    """Whether it has raised CancelledError."""
    interruption: Interruption | None = None
    """The first one."""
    is_cut_off: bool = False
    """Whether its process has stopped all handlers."""
    is_leaving: bool = False
    """Whether its exception only says that its agent or its process is leaving."""


class AttemptEnd(Enum):
    """The verdict, which selects an event of ``transitions.py``."""

    RETURNED = auto()
    CLEANED_UP = auto()
    CANCELLED = auto()
    """Before its steps were loaded, or after its handler had ended, so its clean-up is yet to come."""
    TIMED_OUT = auto()
    INTERRUPTED = auto()
    FAILED = auto()


def end_of(message: DurableMessage, end: HandlerEnd) -> AttemptEnd:
    """For an attempt that has started, and is neither suspended nor handed over."""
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
