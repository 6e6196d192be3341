"""Defines which events are allowed in each phase of a job or reminder, and applies them.

Every writer of a job's record calls ``apply``, and stores the result with a compare-and-set. So two processes can't
both finish a job, and no leader election is needed: a duplicate scheduler only wastes work.

Follow-up actions, namely reporting a dead letter and waking a finished job's parent, are done after the write by
whichever process sees the new record. Waking the parent in the child's transaction would need support in every code
path that ends a job. If a crash loses the wake-up, the parent's periodic poll (``Rechecked``) finds the finished child.
"""

from __future__ import annotations

from msgspec.structs import replace

from zmqagents.errors import JobError
from zmqagents.runtime.durable.core import transitions as t
from zmqagents.runtime.durable.core.message import DAY_MS, DurableMessage, JobPhase

QUEUED = frozenset([JobPhase.QUEUED])
WAITING = frozenset([JobPhase.WAITING])
POSTPONED = frozenset([JobPhase.POSTPONED])
BLOCKED = frozenset([JobPhase.BLOCKED])
RUNNING = frozenset([JobPhase.RUNNING])
CLOSING = frozenset([JobPhase.CLOSING])
CLEANUP_QUEUED = frozenset([JobPhase.CLEANUP_QUEUED])
CLEANUP_BLOCKED = frozenset([JobPhase.CLEANUP_BLOCKED])
CLEANUP_RUNNING = frozenset([JobPhase.CLEANUP_RUNNING])
SUCCEEDED = frozenset([JobPhase.SUCCEEDED])
FAILED = frozenset([JobPhase.FAILED])
DEAD = frozenset([JobPhase.DEAD])
CANCELLED = frozenset([JobPhase.CANCELLED])

IDLE = QUEUED | WAITING | POSTPONED | BLOCKED
ACTIVE = RUNNING | CLOSING
CLEANUP_IDLE = CLEANUP_QUEUED | CLEANUP_BLOCKED
CLEANUP = CLEANUP_IDLE | CLEANUP_RUNNING
STAYS: frozenset[JobPhase] = frozenset()

# A test holds the rules to the last column, and the diagram in ARCHITECTURE.md to the whole.
# A queued job can be woken because its mailbox stays closed after ``SignalMissed``, and a signal reopens that.
# fmt: off
TABLE: tuple[tuple[type[t.JobEvent], frozenset[JobPhase], frozenset[JobPhase]], ...] = (
    # event              in                                       leads to
    (t.AttemptStarted,   IDLE,                                    ACTIVE),
    (t.JournalWritten,   ACTIVE,                                  ACTIVE),
    (t.Succeeded,        ACTIVE,                                  SUCCEEDED),
    (t.SignalMissed,     ACTIVE,                                  QUEUED),
    (t.Interrupted,      ACTIVE,                                  QUEUED),
    (t.Crashed,          ACTIVE,                                  QUEUED | DEAD),
    (t.Failed,           IDLE | ACTIVE,                           QUEUED | FAILED | DEAD),
    (t.GivenUp,          IDLE | ACTIVE,                           DEAD),
    (t.Suspended,        ACTIVE,                                  WAITING),
    (t.Postponed,        ACTIVE,                                  POSTPONED),
    (t.Rechecked,        WAITING,                                 STAYS),
    (t.Woken,            QUEUED | WAITING | POSTPONED,            QUEUED),
    (t.Woken,            CLOSING,                                 RUNNING),
    (t.NoCapableHost,    IDLE | ACTIVE,                           BLOCKED | DEAD),
    (t.Stopped,          ACTIVE,                                  BLOCKED | DEAD),
    (t.CalleeAbsent,     QUEUED,                                  QUEUED | BLOCKED),
    (t.Unblocked,        BLOCKED,                                 QUEUED),

    (t.CancelRequested,  IDLE | ACTIVE,                           CANCELLED | CLEANUP_QUEUED),
    (t.CancellationSeen, ACTIVE | CLEANUP_RUNNING,                CLEANUP_RUNNING),
    (t.CleanupMissed,    CANCELLED,                               CLEANUP_QUEUED),
    (t.CancelRequested,  CLEANUP,                                 STAYS),
    (t.AttemptStarted,   CLEANUP_IDLE,                            CLEANUP_RUNNING),
    (t.JournalWritten,   CLEANUP_RUNNING,                         STAYS),
    (t.CleanedUp,        CLEANUP_RUNNING,                         CANCELLED),
    (t.Interrupted,      CLEANUP_RUNNING,                         CLEANUP_QUEUED),
    (t.Postponed,        CLEANUP_RUNNING,                         CLEANUP_QUEUED),
    (t.Crashed,          CLEANUP_RUNNING,                         CLEANUP_QUEUED | CANCELLED),
    (t.Failed,           CLEANUP,                                 CLEANUP_QUEUED | CANCELLED),
    (t.GivenUp,          CLEANUP,                                 CANCELLED),
    (t.NoCapableHost,    CLEANUP,                                 CLEANUP_BLOCKED | CANCELLED),
    (t.CalleeAbsent,     CLEANUP_QUEUED,                          CLEANUP_IDLE),
    (t.Unblocked,        CLEANUP_BLOCKED,                         CLEANUP_QUEUED),

    (t.Resumed,          FAILED | DEAD | BLOCKED,                 QUEUED),
    (t.Retried,          FAILED | DEAD | CANCELLED,               QUEUED),
    (t.Redone,           SUCCEEDED | FAILED | DEAD | CANCELLED,   QUEUED),
    (t.Retained,         SUCCEEDED | FAILED | DEAD | CANCELLED,   STAYS),
)
# fmt: on
_CELLS = {(phase, event) for event, phases, _ in TABLE for phase in phases}


class IllegalTransitionError(JobError):
    """An event was applied in a job phase that doesn't allow it. This is a runtime bug; nothing is written."""


def allows(message: DurableMessage, event: type[t.JobEvent]) -> bool:
    """Return whether the message's current phase allows events of this type."""
    return (message.phase, event) in _CELLS


def apply(
    message: DurableMessage, event: t.JobEvent, *, now_ms: int, jitter: float = 0.0, failed_retention_ms: int = 0
) -> t.Transition:
    """Return the transition that ``event`` causes in a job or reminder, without storing it.

    ``jitter``, from 0 to 1, lengthens a retry's delay. ``failed_retention_ms`` extends a failed job's default
    retention. Raises IllegalTransitionError.
    """
    if (message.phase, type(event)) not in _CELLS:
        raise IllegalTransitionError(f"{type(event).__name__} can't happen to {message.label} in {message.phase.name}")
    transition = event.happen(message, now_ms, jitter)
    after = transition.message
    if failed_retention_ms and after.state == "failed" and after.retention_ms == DAY_MS:
        return replace(transition, message=replace(after, due_ms=max(after.due_ms, now_ms + failed_retention_ms)))
    return transition
