"""Defines the events that change a durable message. Apply them through ``life_cycle.apply``.

The events update the message's counters below, from which ``dispatch/failures.py`` decides whether to retry.
``Retried``, ``Resumed`` and ``Redone`` reset every counter except ``starts`` and ``attempts``. In the table, *progress*
means that a step, a wait or a child job finishes for the first time.

====================== ================================================== ========================== =============
Counter                Counts                                             Limit                      Also reset by
====================== ================================================== ========================== =============
``starts``             attempts that began
``attempts``           attempts that began, unless ended by a wait, an                               a reminder's
                       outage, a missing host or a graceful stop                                     next period
``failures``           attempts that raised, timed out or were refused    ``retry.attempts``
``outages``            attempts that lacked the store or a host           none; sets the backoff     progress
``raised_outages``     those outages that the handler saw as exceptions   none; see ``attempt_id``
``failed_activations`` exceptions of the factory or of ``load_state``     ``MAX_FAILED_ACTIVATIONS`` progress
``lost_commits``       failures to load or commit the agent's state       ``MAX_LOST_COMMITS``
                       while the store was reachable
``crashes``            process crashes blamed on the message, which       ``MAX_CRASHES``            progress
                       ``lost_runners`` lists
``losses``             all processes lost during its attempts, including  ``MAX_LOSSES``
                       those that its handler had called
====================== ================================================== ========================== =============

For a stored event, ``failures`` instead counts the processes that were lost while responsible for delivering the event.
Failures of the event's handler are counted in the event's deduplication token.
"""

from __future__ import annotations

from collections.abc import Sequence
from collections.abc import Set as AbstractSet
from enum import Enum, auto

from msgspec import Struct
from msgspec.structs import replace

from zmqagents._text import abridged
from zmqagents.errors import StateVersionError
from zmqagents.protocol.wire.ids import NodeId
from zmqagents.runtime.dispatch.failures import Action, Cause, History, RetryLimits, decide
from zmqagents.runtime.durable.core.differences import ways_on
from zmqagents.runtime.durable.core.message import (
    DAY_MS,
    INTERRUPTED,
    LOST,
    MAX_ERROR_CHARS,
    MAX_LISTED_WAITS,
    NEVER_MS,
    SUSPENDED,
    Blocked,
    Changed,
    Difference,
    DurableMessage,
    EndedAttempt,
    Kind,
    Wait,
)

MAX_HISTORY = 10  # ended attempts in the header
MAX_OUTCOME_CHARS = 120
MIN_RECHECK_MS = 2_000  # of the jobs that a suspended job waits for; that doesn't run its handler
MAX_RECHECK_MS = 15_000
MAX_PARENT_RECHECK_MS = 3_600_000
DEAD_LETTER_RETENTION_MS = 30 * DAY_MS
CLEANUP_FAILED = "its clean-up failed: "  # the start of such a job's error
CANCELLED_LATE = "it was cancelled after its last step had finished, so nothing was cleaned up"
_OUTAGES = (Cause.OUTAGE, Cause.LOST_PEER)


class ResetRule(Enum):
    """Selects which failed steps run again in a job's next attempt; see ``entries.reset_by``."""

    NOTHING = auto()
    RAISED = auto()
    """Only the step whose failure ended the attempt, if the job is not at fault, as in an outage."""
    UNUSED = auto()
    """The step whose failure ended the attempt, and all failures that no successful step or child job followed."""


class LogLine(Struct, frozen=True, gc=False):
    """A warning or an error that a transition asks its caller to log."""

    name: str
    template: str
    arguments: tuple[object, ...]
    is_error: bool = False


class Transition(Struct, frozen=True, gc=False):
    """The result of a life-cycle event: the updated message, and the side effects to perform.

    Only the events of attempts have side effects, so other callers just store ``message``.
    """

    message: DurableMessage
    is_retained: bool = True
    """Whether the message stays in the store. If False, its record is deleted."""
    keeps_changes: bool = False
    """Whether the handler's changes to its agent are committed. Otherwise they are rolled back."""
    reset_rule: ResetRule = ResetRule.NOTHING
    dead_occurrence: DurableMessage | None = None
    """A dead letter to store for the failed occurrence of a repeating reminder; see ``store/occurrences.py``."""
    log: LogLine | None = None


class JobEvent(Struct, frozen=True, gc=False):
    """The base class of life-cycle events for jobs and reminders. Some also apply to stored events."""

    def happen(self, message: DurableMessage, now_ms: int, jitter: float) -> Transition:
        """Compute how this event changes a message whose phase allows it; see ``life_cycle.apply``."""
        raise NotImplementedError


# ruff: noqa: D102 - an event's docstring explains its rule

# -- during an attempt ---------------------------------------------------------------------------------------------


class AttemptStarted(JobEvent, frozen=True):
    """Marks the message as running in the process ``runner``, and counts the attempt.

    This is stored before the handler runs, so that a crash can be detected.
    """

    runner: NodeId
    host: str = ""
    group_size: int = 0

    def happen(self, message: DurableMessage, now_ms: int, jitter: float) -> Transition:
        started = replace(
            message,
            state="running",
            runner=self.runner,
            starts=message.starts + 1,
            attempts=message.attempts + 1,
            group_size=self.group_size,
            host=self.host,
            started_ms=now_ms,
            changed_ms=now_ms,
            waits=(),
            blocked=None,
        )
        return Transition(started)


class JournalWritten(JobEvent, frozen=True):
    """Updates a running job's header, such as its list of waits, when the job writes to its journal."""

    waits: tuple[Wait, ...]
    is_closing: bool
    has_progressed: bool = False

    def happen(self, message: DurableMessage, now_ms: int, jitter: float) -> Transition:
        if self.waits != message.waits or self.is_closing != message.is_closing:
            message = replace(message, waits=self.waits, is_closing=self.is_closing)
        return Transition(_progressed(message) if self.has_progressed else message)


class CancellationSeen(JobEvent, frozen=True):
    """Marks a running job as cancelled, while its current attempt continues to clean up."""

    def happen(self, message: DurableMessage, now_ms: int, jitter: float) -> Transition:
        return Transition(replace(message, cleanup="running"))


# -- the end of an attempt -----------------------------------------------------------------------------------------


class Succeeded(JobEvent, frozen=True):
    """Marks a message as succeeded, or queues a reminder's next occurrence. ``body`` holds a job's result."""

    body: bytes | None = None

    def happen(self, message: DurableMessage, now_ms: int, jitter: float) -> Transition:
        if message.repeats:
            return Transition(_next_period(message, now_ms), keeps_changes=True)
        succeeded = replace(
            message,
            state="succeeded",
            due_ms=now_ms + message.retention_ms,
            changed_ms=now_ms,
            waits=(),
            is_closing=False,
            difference=None,
            body=self.body or message.body,
        )
        return Transition(succeeded, is_retained=message.retention_ms > 0, keeps_changes=True)


class SignalMissed(JobEvent, frozen=True):
    """Queues a job again, so that it can read a signal that arrived after it had stopped waiting."""

    def happen(self, message: DurableMessage, now_ms: int, jitter: float) -> Transition:
        # The mailbox stays closed, or a busy sender could make the job run again for ever.
        return Transition(replace(_excused(message, "late signal", now_ms), is_closing=True))


class Interrupted(JobEvent, frozen=True):
    """Requeues a message whose attempt was cut short, as by a shutdown, at its old position and using no attempt."""

    has_raised: bool = False
    """Whether a shutdown or migration caused an exception, so that a step that failed with it runs again."""

    def happen(self, message: DurableMessage, now_ms: int, jitter: float) -> Transition:
        reset_rule = ResetRule.RAISED if self.has_raised else ResetRule.NOTHING
        return Transition(_excused(message, INTERRUPTED, now_ms), reset_rule=reset_rule)


class Crashed(JobEvent, frozen=True):
    """Requeues or dead-letters a message whose process was lost, as ``survivor`` has noticed.

    The crash isn't blamed on a job that was only waiting, or ran together with other poison candidates.
    """

    survivor: NodeId
    """Empty if the lost process reports its own crash, as its event loop ends."""
    has_raised: bool = False
    """As in ``Interrupted``."""

    def happen(self, message: DurableMessage, now_ms: int, jitter: float) -> Transition:
        # Count each lost process once, and never the survivor: the two sides of a network partition may report each
        # other as lost again and again.
        blamed = () if message.waits or message.group_size > 1 else (message.runner,)
        lost = tuple(sorted({*message.lost_runners, *blamed} - {self.survivor}))
        after = replace(
            _ended(message, LOST, now_ms),
            crashes=message.crashes + len(lost) - len(message.lost_runners),
            lost_runners=lost,
            losses=message.losses + (message.runner not in (*message.lost_runners, self.survivor)),
            error=LOST,
        )
        decision = decide(message.work, Cause.CRASH, History(crashes=after.crashes, losses=after.losses))
        is_given_up = decision.action is Action.DEAD_LETTER
        reset_rule = ResetRule.RAISED if self.has_raised else ResetRule.NOTHING
        if is_given_up:
            after = _dead_lettered(after, decision.reason, now_ms)
        return Transition(after, reset_rule=reset_rule)


class Failed(JobEvent, frozen=True):
    """Records a failed attempt, and decides whether the message is retried, fails or becomes a dead letter.

    The failure may have occurred before the handler started.
    """

    cause: Cause
    summary: str
    classes: AbstractSet[str] = frozenset()
    """The qualified names of the exception's class and base classes, to match against the retry policy."""
    body: bytes | None = None
    """The encoded ``Body`` with the exception. It is stored only for the message's own final failure."""
    has_raised: bool = False
    """Whether an outage's exception came from the handler rather than from the runtime."""
    retry_after_ms: int = 0
    """The pause that the exception's ``Retry-After`` header asks for."""

    def happen(self, message: DurableMessage, now_ms: int, jitter: float) -> Transition:
        after = self._decided(message, now_ms, jitter)
        if message.is_own_failure(self.cause):
            return self._after_own_failure(message, after, now_ms)
        if self.cause is Cause.NOT_ACTIVATED:
            dead = LogLine(
                "attempt-activation-failed",
                "%s is a dead letter: its agent can't be activated",
                (message.label,),
                is_error=True,
            )
            return Transition(after, log=dead if after.dead else _retry_line(after, now_ms))
        is_new_outage = self.cause in _OUTAGES and not message.outages
        log = None
        if is_new_outage:
            log = LogLine("attempt-awaits-recovery", "%s waits for an outage to end: %r", (message.label, after.error))
        return Transition(after, reset_rule=ResetRule.RAISED, log=log)

    def _after_own_failure(self, message: DurableMessage, after: DurableMessage, now_ms: int) -> Transition:
        """Build the transition, with its log line, for a failure that counts against the message's retry policy."""
        # A reminder that has moved on to its next occurrence is pending too, but its failure count was reset.
        if after.is_pending and after.failures:
            return Transition(after, reset_rule=ResetRule.UNUSED, log=_retry_line(after, now_ms))
        log = self._last_line(message)
        body = self.body or message.body
        if after.is_pending:  # the reminder goes on
            occurrence = replace(_dead_lettered(message, self.summary, now_ms), body=body)
            return Transition(after, dead_occurrence=occurrence, log=log)
        return Transition(replace(after, body=body), reset_rule=ResetRule.UNUSED, log=log)

    def _last_line(self, message: DurableMessage) -> LogLine | None:
        """Return the log line for a failure that is not retried."""
        how = f"in attempt {message.attempts}" if message.is_running else "before its handler started"
        if self.cause is Cause.DROPPED:
            if message.kind is Kind.REMINDER:  # its dead letter is logged
                return None
            how = "because an intervention handler dropped it"
        return LogLine("attempt-not-retried", "%s failed %s, and is not retried", (message.label, how), is_error=True)

    def _decided(self, message: DurableMessage, now_ms: int, jitter: float) -> DurableMessage:
        """Return the message as queued for a retry, failed or dead-lettered."""
        earlier, after = self._counted(message, now_ms)
        after = replace(after, error=abridged(self.summary, MAX_ERROR_CHARS))
        retry = message.retry
        limits = RetryLimits(retry.attempts, retry.backoff_ms, retry.max_backoff_ms, self.retry_after_ms)
        policy = RetryLimits() if self.classes.isdisjoint(retry.on) else limits
        decision = decide(message.work, self.cause, History(earlier, losses=after.losses, policy=policy))
        if decision.action in (Action.RETRY, Action.WAIT):
            if decision.pause_ms is None:
                return after
            return replace(after, due_ms=now_ms + round(decision.pause_ms * (1 + jitter / 4)))
        # Only this occurrence is given up; the reminder's schedule continues.
        if message.repeats and message.is_own_failure(self.cause):
            return _next_period(message, now_ms)
        if message.is_cleaning_up:
            # Callers have already seen the job as cancelled, so a failed clean-up must not mark it as failed.
            return _dead_lettered(after, self.summary, now_ms)
        if decision.action is Action.FAIL:
            return replace(after, state="failed", due_ms=now_ms + message.retention_ms)
        return _dead_lettered(after, f"{decision.reason}: {self.summary}" if decision.reason else self.summary, now_ms)

    def _counted(self, message: DurableMessage, now_ms: int) -> tuple[int, DurableMessage]:
        """Return the previous value of this cause's counter, and the message with its attempt ended and counted."""
        if self.cause in _OUTAGES:
            return message.outages, replace(
                _excused(message, self.summary, now_ms),
                outages=message.outages + 1,
                raised_outages=message.raised_outages + self.has_raised,
                losses=message.losses + (self.cause is Cause.LOST_PEER),
            )
        if self.cause is Cause.NOT_ACTIVATED:
            earlier = message.failed_activations
            return earlier, replace(_excused(message, self.summary, now_ms), failed_activations=earlier + 1)
        ended = _ended(message, self.summary, now_ms)
        if message.is_own_failure(self.cause):
            return message.failures, replace(ended, failures=message.failures + 1)
        if self.cause is Cause.LOST_COMMIT:
            return message.lost_commits, replace(ended, lost_commits=message.lost_commits + 1)
        return 0, ended


class GivenUp(JobEvent, frozen=True):
    """Makes the message a dead letter, because no further attempt can succeed."""

    reason: str

    def happen(self, message: DurableMessage, now_ms: int, jitter: float) -> Transition:
        return Transition(_dead_lettered(message, self.reason, now_ms))


# -- waiting -------------------------------------------------------------------------------------------------------


class Suspended(JobEvent, frozen=True):
    """Suspends a waiting job until its earliest deadline, a ``Woken`` event, or its next poll of awaited jobs."""

    waits: Sequence[Wait]
    has_progressed: bool = False

    def happen(self, message: DurableMessage, now_ms: int, jitter: float) -> Transition:
        listed = tuple(sorted(self.waits, key=lambda wait: wait.deadline_ms)[:MAX_LISTED_WAITS])
        due_ms = listed[0].deadline_ms
        if any(wait.kind == "job" for wait in self.waits):
            due_ms = min(due_ms, now_ms + MIN_RECHECK_MS)
        waiting = replace(_excused(message, SUSPENDED, now_ms), waits=listed, due_ms=due_ms)
        if waiting.difference is not None:
            waiting = replace(waiting, difference=None, changed="")
        return Transition(_progressed(waiting) if self.has_progressed else waiting)


class Postponed(JobEvent, frozen=True):
    """Lets other jobs run first, for ``delay_ms`` or until a ``Woken`` event. Applications see the job as queued."""

    delay_ms: int

    def happen(self, message: DurableMessage, now_ms: int, jitter: float) -> Transition:
        return Transition(replace(_excused(message, SUSPENDED, now_ms), due_ms=now_ms + self.delay_ms))


class Rechecked(JobEvent, frozen=True):
    """Schedules a suspended job's next poll of the jobs that it awaits.

    If all are its children (``is_parent``), polls are rare: they matter only if a crash has lost a wake-up.
    """

    is_parent: bool

    def happen(self, message: DurableMessage, now_ms: int, jitter: float) -> Transition:
        waited_ms = now_ms - message.changed_ms
        max_pause_ms = MAX_PARENT_RECHECK_MS if self.is_parent else MAX_RECHECK_MS
        pause_ms = min(max(waited_ms // 4, MIN_RECHECK_MS), max_pause_ms)
        return Transition(replace(message, due_ms=min(message.waits[0].deadline_ms, now_ms + pause_ms)))


class Woken(JobEvent, frozen=True):
    """Makes a job due now, because a signal has arrived or an awaited job has finished.

    The new version also fails a concurrent commit, so the job can't finish without seeing the signal.
    """

    def happen(self, message: DurableMessage, now_ms: int, jitter: float) -> Transition:
        due_ms = min(message.due_ms, now_ms)
        return Transition(replace(message, waits=(), is_closing=False, due_ms=due_ms, changed_ms=now_ms))


# -- blocking ------------------------------------------------------------------------------------------------------


class NoCapableHost(JobEvent, frozen=True):
    """Blocks a message that no live host can run, or dead-letters it after ``until_ms``.

    ``error`` means that no host can load the state, and ``reason`` that a patch is missing. Otherwise a handler is.
    """

    error: StateVersionError | None
    until_ms: int
    reason: str = ""

    def happen(self, message: DurableMessage, now_ms: int, jitter: float) -> Transition:
        error = self.error
        reason = self.reason or str(error or f"no host that can take the agent handles {message.type_name!r}")
        decision = decide(message.work, Cause.NO_CAPABLE_HOST, History(is_overdue=self.until_ms <= now_ms))
        if decision.action is Action.DEAD_LETTER:
            return Transition(_dead_lettered(message, f"it was blocked for event_retention_s: {reason}", now_ms))
        blocked = Blocked(self.until_ms, message.position_ms, 0 if error is None else error.stored_version)
        return Transition(_blocked(_excused(message, "blocked", now_ms), blocked, reason))


class Stopped(JobEvent, frozen=True):
    """Blocks a job whose replay differs, without expiry. A turn becomes a dead letter, since somebody waits for it."""

    difference: Difference
    is_turn: bool = False

    def happen(self, message: DurableMessage, now_ms: int, jitter: float) -> Transition:
        earlier = message.difference
        # After an operator's decision, it has stopped for a new reason.
        is_new = earlier is None or bool(message.changed)
        since_ms = now_ms if earlier is None or is_new else earlier.since_ms
        difference = replace(self.difference, since_ms=since_ms)
        job = replace(message, difference=difference, changed="")
        advice = ways_on(difference.text)
        reason = f"{abridged(difference.text, MAX_ERROR_CHARS - len(advice) - 20)}. {advice}"
        if self.is_turn:
            log = LogLine("turn-replay-differs", "%s has failed: %s", (job.label, reason), is_error=True)
            return Transition(_dead_lettered(job, reason, now_ms), log=log)
        blocked = _blocked(_excused(job, "blocked", now_ms), Blocked(NEVER_MS, job.position_ms), reason)
        log = LogLine("job-blocked", "%s is blocked: %s", (job.label, reason), is_error=True)
        return Transition(blocked, log=log if is_new else None)


class CalleeAbsent(JobEvent, frozen=True):
    """Blocks a message until the agent type that its handler calls has a host, since a retry would be pointless."""

    agent_type: str
    until_ms: int
    """The time at which the cluster forgets the absent agent type, and the message stops waiting for it."""

    def happen(self, message: DurableMessage, now_ms: int, jitter: float) -> Transition:
        if self.until_ms <= max(message.due_ms, now_ms):
            return Transition(message)
        blocked = Blocked(self.until_ms, message.due_ms, needs=self.agent_type)
        reason = f"until agent type {self.agent_type!r} has a host: {message.error}"
        return Transition(_blocked(message, blocked, reason))


class Unblocked(JobEvent, frozen=True):
    """Returns a blocked message to its agent type's pending queue, with its original due time."""

    def happen(self, message: DurableMessage, now_ms: int, jitter: float) -> Transition:
        return Transition(replace(message, due_ms=message.position_ms, error=None))


# -- cancellation --------------------------------------------------------------------------------------------------


class CancelRequested(JobEvent, frozen=True):
    """Cancels a job from outside its handler. A job with steps is queued for a replay, so that it can clean up."""

    def happen(self, message: DurableMessage, now_ms: int, jitter: float) -> Transition:
        if message.is_cleaning_up:
            return Transition(message)
        return Transition(_awaiting_cleanup(message, now_ms) if message.has_steps else _cancelled(message, now_ms))


class CleanupMissed(JobEvent, frozen=True):
    """Queues a clean-up for a job that was cancelled during its first step, before its record showed any."""

    def happen(self, message: DurableMessage, now_ms: int, jitter: float) -> Transition:
        return Transition(_awaiting_cleanup(replace(message, has_steps=True), now_ms))


class CleanedUp(JobEvent, frozen=True):
    """Completes the cancellation of a job whose handler has ended."""

    is_late: bool = False
    """Whether the handler returned before it saw the cancellation, and so cleaned nothing up."""
    missed: str = ""
    """The label of a stored step or wait that the clean-up's replay never reached; empty if there is none.

    The replay is cancelled at the first unstored step, which a deploy may have inserted before stored ones.
    """

    def happen(self, message: DurableMessage, now_ms: int, jitter: float) -> Transition:
        cancelled = _cancelled(message, now_ms)
        if self.is_late:
            name = "job-cancelled-late"
            error = CANCELLED_LATE
        elif self.missed:
            name = "job-cleanup-incomplete"
            error = (
                f"{CLEANUP_FAILED}the replay was cancelled before it had reached {self.missed}, as an earlier"
                " attempt had. The handler has changed since, so check what remains to be undone"
            )
        else:
            return Transition(cancelled)
        log = LogLine(name, "%s: %s", (message.label, error), is_error=not self.is_late)
        return Transition(replace(cancelled, error=error), log=log)


# -- after its outcome ---------------------------------------------------------------------------------------------


class Resumed(JobEvent, frozen=True):
    """Queues a failed or stopped message again with a fresh retry budget, keeping its journal and its signals."""

    rerun: Sequence[int] = ()
    """The journal indexes of the failures to discard, so that their steps run again."""
    changed: Changed = ""

    def happen(self, message: DurableMessage, now_ms: int, jitter: float) -> Transition:
        queued = replace(_resumed(message, now_ms), rerun=tuple(sorted({*message.rerun, *self.rerun})))
        if message.difference is None:  # nobody has seen a difference, so none is accepted
            return Transition(queued)
        return Transition(replace(queued, difference=message.difference, changed=self.changed, error=None))


class Retried(JobEvent, frozen=True):
    """Queues a failed or cancelled message again with a fresh retry budget.

    Unlike ``Resumed``, it discards a job's signals, and its journal from the first wait's outcome on.
    """

    def happen(self, message: DurableMessage, now_ms: int, jitter: float) -> Transition:
        return Transition(_retried(message, now_ms))


class Redone(JobEvent, frozen=True):
    """Queues a finished job again with a fresh retry budget, after part of its journal was discarded.

    ``store/redo.py`` prepares the job's new ``planned_ms``, ``first_outcome`` and ``body``, which has no outcome.
    """

    planned_ms: int
    first_outcome: int | None
    body: bytes

    def happen(self, message: DurableMessage, now_ms: int, jitter: float) -> Transition:
        queued = replace(_resumed(message, now_ms), rerun=(), body=self.body)
        return Transition(replace(queued, planned_ms=self.planned_ms, first_outcome=self.first_outcome))


class Retained(JobEvent, frozen=True):
    """Postpones the purge of a finished message until ``until_ms``."""

    until_ms: int

    def happen(self, message: DurableMessage, now_ms: int, jitter: float) -> Transition:
        return Transition(replace(message, due_ms=self.until_ms))


# -- what the rules share ------------------------------------------------------------------------------------------


def _ended(message: DurableMessage, outcome: str, now_ms: int) -> DurableMessage:
    """Return the message as queued, with a running job's attempt added to its history."""
    history = message.history
    if message.is_running and message.kind is Kind.JOB:
        attempt = EndedAttempt(message.started_ms, now_ms, message.host, abridged(outcome, MAX_OUTCOME_CHARS))
        history = (*history, attempt)[-MAX_HISTORY:]
    return replace(message, state="queued", waits=(), changed_ms=now_ms, history=history, is_closing=False)


def _excused(message: DurableMessage, outcome: str, now_ms: int) -> DurableMessage:
    """End the message's attempt as ``_ended`` does, but without counting it."""
    return replace(_ended(message, outcome, now_ms), attempts=message.attempts - message.is_running)


def _progressed(message: DurableMessage) -> DurableMessage:
    """Return the message with the counters reset that progress resets."""
    return replace(message, crashes=0, lost_runners=(), outages=0, failed_activations=0, difference=None, changed="")


def _blocked(message: DurableMessage, blocked: Blocked, reason: str) -> DurableMessage:
    error = abridged(f"blocked: {reason}", MAX_ERROR_CHARS)
    return replace(message, blocked=blocked, due_ms=blocked.until_ms, error=error)


def _cancelled(message: DurableMessage, now_ms: int) -> DurableMessage:
    error = None if message.is_blocked else message.error
    due_ms = now_ms + message.retention_ms
    return replace(_ended(message, "cancelled", now_ms), state="cancelled", cleanup=None, error=error, due_ms=due_ms)


def _awaiting_cleanup(job: DurableMessage, now_ms: int) -> DurableMessage:
    return replace(_progressed(_cancelled(job, now_ms)), state="queued", cleanup="queued", due_ms=now_ms, blocked=None)


def _dead_lettered(message: DurableMessage, error: str, now_ms: int) -> DurableMessage:
    """Return the message as a dead letter, or as cancelled with an error if it was cleaning up."""
    after = _ended(message, error, now_ms)
    if message.is_cleaning_up:  # callers have seen it cancelled
        return replace(_cancelled(after, now_ms), error=abridged(CLEANUP_FAILED + error, MAX_ERROR_CHARS))
    due_ms = now_ms + max(DEAD_LETTER_RETENTION_MS, message.retention_ms)
    return replace(after, state="failed", dead=True, error=abridged(error, MAX_ERROR_CHARS), due_ms=due_ms)


def _resumed(message: DurableMessage, due_ms: int) -> DurableMessage:
    accepted = tuple(replace(warning, is_accepted=True) for warning in message.warnings)
    fresh = replace(_progressed(message), failures=0, lost_commits=0, losses=0, raised_outages=0, warnings=accepted)
    return replace(fresh, state="queued", dead=False, blocked=None, due_ms=due_ms, changed_ms=due_ms)


def _retried(message: DurableMessage, due_ms: int) -> DurableMessage:
    entries = message.entries if message.first_outcome is None else message.first_outcome
    return replace(_resumed(message, due_ms), entries=entries, first_outcome=None, planned_ms=due_ms, rerun=())


def _next_period(reminder: DurableMessage, now_ms: int) -> DurableMessage:
    """Return a repeating reminder queued for its next occurrence, or dead-lettered if that can't be computed."""
    try:
        return replace(_retried(reminder, reminder.next_occurrence_ms(now_ms)), attempts=0, error=None)
    except ValueError as error:  # this host lacks the time zone
        return _dead_lettered(reminder, f"its next occurrence can't be computed: {error}", now_ms)


def _retry_line(queued: DurableMessage, now_ms: int) -> LogLine:
    wait_s = max(queued.due_ms - now_ms, 0) / 1_000
    return LogLine("attempt-retried", "%s failed, and is retried in %.1f s: %r", (queued.label, wait_s, queued.error))
