"""What follows when a message fails: one table, without I/O, clock or randomness.

``decide`` looks up the action for a cause. Its callers only count failures, and carry the action out: a job's counters
are in its header, a stored event's in its token, and the inbox has its own in memory.

Two principles shape the table. A failure that is no fault of the message uses up none of its retries. And whatever a
message may itself be causing has a limit, so that it can't hold its agent, or kill processes, for ever.

The protocol counts the crashes of events (``protocol/agents/event_order.py``), since every implementation has to.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from typing import NamedTuple, TypeAlias

from zmqagents.protocol.agents.event_order import MAX_CRASHES, POISON

MAX_LOST_COMMITS = 8  # although the store works; then the agent's state can't be saved at all
MAX_FAILED_ACTIVATIONS = 8  # of a job or reminder; they span about two minutes
MAX_LOSSES = 50  # of processes, whoever is to blame: the bound for a message that kills them in a way that we excuse
BACKOFF_MS = 1_000  # of a job or reminder, after an outage or a failed activation; it doubles
INBOX_BACKOFF_MS = 100  # between the runs of an event whose commit the store keeps failing or rejecting; it doubles
MAX_BACKOFF_MS = 16_000  # during an outage
INBOX_ACTIVATION_PAUSES_MS = (100, 200, 400, 800, 1_600, 3_200)  # short, since the publishers' windows fill meanwhile
EVENT_PAUSES_MS = (500, 1_000, 2_000, 4_000)  # of a stored event; its token has one digit for their number
MAX_EVENT_PAUSE_MS = 15_000


class Work(Enum):
    """The kind of message that has failed: a column of the table."""

    INBOX_EVENT = 0
    """An event in its agent's inbox, which retries it in place. If it fails there, the next two columns apply."""
    EVENT = 1
    STORED_EVENT = 2
    JOB = 3
    REMINDER = 4


class Cause(Enum):
    """The reason for a failure: a row of the table."""

    RAISED = auto()
    """The handler raised, or exceeded ``attempt_timeout_s``."""
    RAISED_UNREPEATABLE = auto()
    """An event's handler raised, and a retry could repeat its effects.

    Its changes were committed, one of its steps has finished, or nothing permits a retry: no rollback, ``@idempotent``
    or ``durable=True``.
    """
    CANCELLED = auto()
    """Something other than the runtime cancelled the handler's task."""
    UNREADABLE = auto()
    REFUSED = auto()
    DROPPED = auto()
    """An intervention handler dropped the message."""
    NO_CAPABLE_HOST = auto()
    """This process has no handler for the message's class, or can't load the version of the agent's state."""
    NOT_ACTIVATED = auto()
    OUTAGE = auto()
    """The store, or every host of a type that the handler needs, is unavailable."""
    LOST_PEER = auto()
    """A process that the handler called was lost. The call may have killed it."""
    LOST_COMMIT = auto()
    """The agent's state could not be loaded or committed, although the store works."""
    UNSTORABLE = auto()
    """The handler left a state that can't be serialized."""
    CRASH = auto()
    """The process was lost during the attempt."""


class Action(Enum):
    """The reaction to a failure."""

    RETRY = "retry"
    """The message runs again, and the failure counts towards a limit."""
    WAIT = "wait"
    """The message runs again, and the failure uses up no retry."""
    BLOCK = "block"
    """The message is set aside until a host can handle it."""
    FAIL = "fail"
    """The message ends with its error, which goes to whoever awaits it, or else to the log."""
    DEAD_LETTER = "dead letter"
    """The message ends, and is retained for an operator."""
    DROP = "drop"
    """The message ends silently."""


class RetryLimits(NamedTuple):
    """A message's ``Retry``, as it applies to the exception at hand."""

    attempts: int = 1
    backoff_ms: int = 0
    max_backoff_ms: int = 0
    retry_after_ms: int = 0
    """The pause that a server has asked for. It may exceed ``max_backoff_ms``."""


class History(NamedTuple):
    """What a decision depends on, apart from the cause."""

    earlier: int = 0
    """The counter of this cause, before this failure."""
    crashes: int = 0
    """The lost processes that the message is blamed for, including this failure."""
    losses: int = 0
    """All processes that were lost during its attempts, including this failure."""
    age_ms: int = 0
    """The time since a stored event first failed."""
    is_overdue: bool = False
    """Whether it has waited for longer than ``event_retention_s``."""
    policy: RetryLimits = RetryLimits()


class Ruling(NamedTuple):
    """The result of ``decide``."""

    action: Action
    pause_ms: int | None = None
    """The time until it runs again, without jitter; None if it retains its position in the queue."""
    reason: str = ""
    """Why it is a dead letter, if its error doesn't say that."""


def decide(work: Work, cause: Cause, history: History = History()) -> Ruling:  # noqa: B008 - it is immutable
    """Decide what follows a failure. Raises LookupError for a cause that this kind of work can't have."""
    rule = _TABLE[cause][work.value]
    if rule is None:
        raise LookupError(f"{cause.name} does not apply to {work.name}")
    return Ruling(rule) if isinstance(rule, Action) else rule(history)


# -- the rules that depend on the history --------------------------------------------------------------------------


def _policy(history: History) -> Ruling:
    policy = history.policy
    if history.earlier + 1 >= policy.attempts:
        return Ruling(Action.FAIL)
    backoff_ms = _doubled(policy.backoff_ms, history.earlier, policy.max_backoff_ms)
    return Ruling(Action.RETRY, max(backoff_ms, policy.retry_after_ms))


def _reminder(history: History) -> Ruling:
    """Apply the retry policy, but end in a dead letter: nobody awaits a reminder, so its failure would go unnoticed."""
    decision = _policy(history)
    return Ruling(Action.DEAD_LETTER) if decision.action is Action.FAIL else decision


def _block(history: History) -> Ruling:
    return Ruling(Action.DEAD_LETTER if history.is_overdue else Action.BLOCK)


def _activation(history: History) -> Ruling:
    if history.earlier + 1 >= MAX_FAILED_ACTIVATIONS:
        return Ruling(Action.DEAD_LETTER)
    return Ruling(Action.RETRY, BACKOFF_MS << history.earlier)


def _outage(history: History) -> Ruling:
    """Wait out an outage. The first retry keeps its position, so a brief outage doesn't reorder an agent's jobs."""
    if history.losses >= MAX_LOSSES:
        return _too_many_losses()
    if not history.earlier:
        return Ruling(Action.WAIT)
    return Ruling(Action.WAIT, _doubled(BACKOFF_MS, history.earlier - 1, MAX_BACKOFF_MS))


def _commit(history: History) -> Ruling:
    return Ruling(Action.RETRY if history.earlier + 1 < MAX_LOST_COMMITS else Action.DEAD_LETTER)


def _crash(history: History) -> Ruling:
    if history.crashes >= MAX_CRASHES:
        return Ruling(Action.DEAD_LETTER, reason=POISON)
    return _too_many_losses() if history.losses >= MAX_LOSSES else Ruling(Action.RETRY)


def _event(history: History) -> Ruling:
    if history.earlier >= len(EVENT_PAUSES_MS):
        return Ruling(Action.DEAD_LETTER)
    return Ruling(Action.RETRY, _event_pause_ms(history.earlier, history.age_ms))


def _event_outage(history: History) -> Ruling:
    if history.is_overdue:
        return _event(history)
    return Ruling(Action.WAIT, _event_pause_ms(max(history.earlier - 1, 0), history.age_ms))


def _inbox_activation(history: History) -> Ruling:
    if history.earlier >= len(INBOX_ACTIVATION_PAUSES_MS):
        return Ruling(Action.FAIL)
    return Ruling(Action.RETRY, INBOX_ACTIVATION_PAUSES_MS[history.earlier])


def _inbox_outage(history: History) -> Ruling:
    if not history.earlier:
        return Ruling(Action.WAIT)
    return Ruling(Action.WAIT, _doubled(INBOX_BACKOFF_MS, history.earlier, MAX_BACKOFF_MS))


def _inbox_commit(history: History) -> Ruling:
    """Retry a lost commit, at first without a pause, since another handler's failure may have discarded the agent."""
    if _commit(history).action is Action.DEAD_LETTER:
        return Ruling(Action.FAIL)
    if not history.earlier:
        return Ruling(Action.RETRY)
    return Ruling(Action.RETRY, _doubled(INBOX_BACKOFF_MS, history.earlier - 1, MAX_BACKOFF_MS))


def _too_many_losses() -> Ruling:
    return Ruling(Action.DEAD_LETTER, reason=f"{MAX_LOSSES} processes were lost during its attempts")


def _event_pause_ms(index: int, age_ms: int) -> int:
    """Return a stored event's backoff. A token doesn't count outages, so the event's age sets it during one."""
    pause_ms = EVENT_PAUSES_MS[min(index, len(EVENT_PAUSES_MS) - 1)]
    return max(pause_ms, min(age_ms // 4, MAX_EVENT_PAUSE_MS))


def _doubled(first_ms: int, doublings: int, max_ms: int) -> int:
    return min(first_ms << min(doublings, 64), max_ms)


# -- the table -----------------------------------------------------------------------------------------------------

_Rule: TypeAlias = Action | Callable[[History], Ruling] | None
_FAIL = Action.FAIL
_DEAD = Action.DEAD_LETTER
_DROP = Action.DROP

# A test compares it with the table in ARCHITECTURE.md.
# fmt: off
_TABLE: dict[Cause, tuple[_Rule, _Rule, _Rule, _Rule, _Rule]] = {
    #                            INBOX_EVENT        EVENT  STORED_EVENT   JOB          REMINDER
    Cause.RAISED:               (None,              _FAIL, _event,        _policy,     _reminder),
    Cause.RAISED_UNREPEATABLE:  (None,              _FAIL, _DEAD,         None,        None),
    Cause.CANCELLED:            (None,              _FAIL, _DEAD,         _policy,     _reminder),
    Cause.UNREADABLE:           (None,              _DEAD, _DEAD,         _DEAD,       _DEAD),
    Cause.REFUSED:              (None,              _DEAD, _DEAD,         _policy,     _reminder),
    Cause.DROPPED:              (None,              _DROP, _DROP,         _FAIL,       _DEAD),
    Cause.NO_CAPABLE_HOST:      (_FAIL,             _DEAD, _block,        _block,      _block),
    Cause.NOT_ACTIVATED:        (_inbox_activation, _DEAD, _event,        _activation, _activation),
    Cause.OUTAGE:               (_inbox_outage,     None,  _event_outage, _outage,     _outage),
    Cause.LOST_PEER:            (None,              None,  _event,        _outage,     _outage),
    Cause.LOST_COMMIT:          (_inbox_commit,     _DEAD, _DEAD,         _commit,     _reminder),
    Cause.UNSTORABLE:           (None,              None,  None,          _DEAD,       None),
    Cause.CRASH:                (None,              None,  None,          _crash,      _crash),
}
# fmt: on
