"""A durable message and its transitions, without I/O, clock or randomness.

::

    queued ──start──▶ running ──▶ succeeded, failed or cancelled ──▶ purged when due
       ▲                       │                │
       └── retry, stop, wait ──┴─── requeue ────┘

Each transition is a compare-and-set in the store, so two processes can't both finish a message. An attempt is written
before its handler runs: a message that is running in a process that is gone has seen a crash.

A *waiting* job is stored as a queued one that is due at its deadline, so it needs nothing from the scheduler, and
callers of release 0.2.0 can decode its status. A cancelled job that is *cleaning up* is likewise queued or running for
the scheduler, but cancelled for everyone else.

A message counts its failures here, and ``dispatch/failures.py`` decides what follows. *Progress* is a step or a child
job that finishes for the first time. Requeueing resets every counter except ``starts`` and ``attempts``.

====================== ================================================== ========================== =============
Counter                Counts                                             Limit                      Also reset by
====================== ================================================== ========================== =============
``starts``             attempts that began
``attempts``           the same, except those that a wait, an outage, a                              a new period
                       block or a graceful stop ended
``failures``           attempts that raised, timed out or were refused    ``retry.attempts``
``outages``            attempts that lacked the store or a host           none; sets the backoff     progress
``raised_outages``     those outages that the handler saw as exceptions   none; see ``attempt_id``
``failed_activations`` exceptions of the factory or of ``load_state``     ``MAX_FAILED_ACTIVATIONS`` progress
``lost_commits``       states of a job's agent that a working store       ``MAX_LOST_COMMITS``
                       could not load or commit
``crashes``            lost processes that it is blamed for, which        ``MAX_CRASHES``            progress
                       ``lost_runners`` lists
``losses``             all processes lost during its attempts, including  ``MAX_LOSSES``
                       those that its handler had called
====================== ================================================== ========================== =============

A stored event's ``failures`` counts the holders that it has lost. Its handler's failures are counted in its token.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from collections.abc import Set as AbstractSet
from datetime import datetime, timezone
from enum import Enum
from typing import Literal, TypeAlias

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from zmqagents._text import abridged
from zmqagents.errors import StateVersionError
from zmqagents.protocol.wire.ids import AgentKey, NodeId, agent_type_of
from zmqagents.runtime.dispatch.failures import Action, Cause, History, Policy, Work, decide
from zmqagents.runtime.durable.store.cron import Cron
from zmqagents.runtime.durable.store.schema import DEAD, FINISHED, OWNED, blocked_queue_of, key_of, queue_of

MAX_HISTORY = 10  # ended attempts in the header
MAX_LISTED_WAITS = 16
MIN_RECHECK_MS = 2_000  # of the jobs that a suspended job waits for; that doesn't run its handler
MAX_RECHECK_MS = 15_000
MAX_PARENT_RECHECK_MS = 3_600_000
MAX_OUTCOME_CHARS = 120
MAX_ERROR_CHARS = 500  # in the header, which every scan reads; the body has the whole exception
CLEANUP_FAILED = "its clean-up failed: "  # the start of such a job's error
CANCELLED_LATE = "it was cancelled after its last step had finished, so nothing was cleaned up"
DETACHED = "@occurrence-"  # in the id of a detached occurrence, between its name and a number; see ``occurrences.py``
DAY_MS = 86_400_000
DEAD_LETTER_RETENTION_MS = 30 * DAY_MS
NEVER_MS = 253_370_764_800_000  # the year 9999, which a datetime can hold
_PENDING = ("queued", "running")

State: TypeAlias = Literal["queued", "running", "succeeded", "failed", "cancelled"]
JobState: TypeAlias = Literal["queued", "running", "waiting", "succeeded", "failed", "cancelled"]
WaitKind: TypeAlias = Literal["signal", "sleep", "job"]
Payload: TypeAlias = tuple[str, str, bytes]
"""Type name, content type and bytes of a message."""
Rank: TypeAlias = tuple[int, int]
"""Due time in milliseconds, and time of submission in microseconds."""


class Kind(str, Enum):
    """What a durable message is for."""

    JOB = "job"
    REMINDER = "reminder"
    EVENT = "event"


class RetryPolicy(Struct, frozen=True, array_like=True, gc=False):
    """A ``Retry`` as it is stored: exception classes are qualified names, which are compared, never imported."""

    attempts: int = 1
    on: tuple[str, ...] = ("builtins.Exception",)
    backoff_ms: int = 1_000
    max_backoff_ms: int = 300_000


class Blocked(Struct, frozen=True, array_like=True, gc=False):
    """The wait of a message that no live host can handle; see ``BlockedWork``."""

    until_ms: int
    """When it becomes a dead letter."""
    due_ms: int
    """Its place in its type's queue."""
    state_version: int = 0
    """The version of the agent's state, if that is the obstacle."""
    needs: str = ""
    """The agent type that its handler calls, if the obstacle is that this has no host."""


class EventHeader(Struct, frozen=True, array_like=True, gc=False):
    """The fields of an EVENT frame that other durable messages lack."""

    topic_type: str
    topic_source: str
    message_id: str
    token: str


class Wait(Struct, frozen=True, array_like=True, gc=False):
    """Something that a job waits for."""

    kind: WaitKind
    name: str
    since_ms: int
    deadline_ms: int = NEVER_MS


class EndedAttempt(Struct, frozen=True, array_like=True, gc=False):
    """An attempt at a job that did not succeed."""

    started_ms: int
    ended_ms: int
    host: str
    outcome: str


class JobReference(Struct, frozen=True, array_like=True, gc=False):
    """A job, as opposed to a later one with the same id, at one of its attempts."""

    key: str
    created_us: int
    starts: int = 0

    def matches(self, other: DurableMessage | JobReference | None) -> bool:
        """Whether it is that job, at any attempt."""
        return other is not None and (other.key, other.created_us) == (self.key, self.created_us)


class Body(Struct, omit_defaults=True, gc=False):
    """The part of a durable message that may be large."""

    message: Payload
    sender: AgentKey | None = None
    trace: dict[str, str] | None = None
    submitter: NodeId = b""
    """The process whose intervention handlers have seen the message."""
    result: Payload | None = None
    exception: tuple[str, str, bytes] | None = None
    """Class name, text and detail, as in an ERROR frame."""
    event: EventHeader | None = None


encode = msgspec.msgpack.Encoder().encode
decode_body = msgspec.msgpack.Decoder(Body).decode


class DurableMessage(Struct, frozen=True, omit_defaults=True, gc=False):
    """A message in the store. Times are those of the store's clock."""

    kind: Kind
    agent: AgentKey
    id: str
    type_name: str
    created_us: int
    due_ms: int
    """When it runs next; once it is finished, when it is purged."""
    size_bytes: int = 0
    retry: RetryPolicy = RetryPolicy()
    retention_ms: int = DAY_MS
    every_ms: int = 0
    """The period of a reminder that repeats."""
    cron: Cron | None = None
    """Its schedule, in place of a period."""
    planned_ms: int = 0
    """When a reminder was due before any retry; when a job was last requeued, which voids its earlier signals."""
    state: State = "queued"
    dead: bool = False
    """Whether it has failed in a way that an operator should look at."""
    runner: NodeId = b""
    """The process of the latest attempt."""
    starts: int = 0
    """The module's docstring explains this counter and those that follow."""
    attempts: int = 0
    failures: int = 0
    crashes: int = 0
    lost_runners: tuple[NodeId, ...] = ()
    group_size: int = 0
    """How many suspects of two crashes ran together in its latest attempt; see ``dispatch/ordering.py``."""
    lost_commits: int = 0
    losses: int = 0
    outages: int = 0
    failed_activations: int = 0
    raised_outages: int = 0
    error: str | None = None
    attempt_timeout_ms: int = 0
    parent: JobReference | None = None
    """The job that submitted it."""
    host: str = ""
    started_ms: int = 0
    """The instance id and the start of a job's latest attempt."""
    changed_ms: int = 0
    history: tuple[EndedAttempt, ...] = ()
    waits: tuple[Wait, ...] = ()
    """What a job waits for, while it does nothing else."""
    entries: int = 0
    """The length of a job's journal."""
    first_outcome: int | None = None
    """The index of the journal's first outcome of a wait."""
    has_steps: bool = False
    """Whether the journal has steps or waits."""
    blocked: Blocked | None = None
    """It outlasts ``is_blocked`` until an attempt starts, so that a release doesn't extend the wait."""
    cleanup: State | None = None
    """Set while a cancelled job cleans up. In the stored header it holds the state; see ``encode_header``."""
    is_closing: bool = False
    """Whether it has emptied its mailbox, and is about to commit. Signals wait for that."""
    has_approvals: bool = False
    """Whether it has reached a wait that has approvers."""
    version: int = 0
    """The version of its record; 0 before it is stored."""
    body: bytes | None = None
    """An encoded ``Body``; None if it was not read."""

    @property
    def key(self) -> str:
        """The key of its record."""
        return key_of(self.agent, self.kind, self.id)

    @property
    def queue(self) -> str:
        """The queue of its record."""
        if self.blocked is not None and self.is_blocked:
            return blocked_queue_of(agent_type_of(self.agent))
        if self.state in _PENDING:
            return queue_of(agent_type_of(self.agent))
        if self.dead:
            return DEAD.name
        return FINISHED.name if self.parent is None else OWNED.name

    @property
    def rank(self) -> Rank:
        """Its place among its agent's pending messages."""
        return self.due_ms, self.created_us

    @property
    def is_pending(self) -> bool:
        """Whether it is queued, waiting or running."""
        return self.state in _PENDING

    @property
    def status(self) -> JobState:
        """The state as applications see it."""
        if self.cleanup is not None:
            return "cancelled"
        return "waiting" if self.waits and self.state == "queued" else self.state

    @property
    def has_outcome(self) -> bool:
        """Whether it has finished as applications see it. A cancelled job may still be cleaning up."""
        return self.cleanup is not None or not self.is_pending

    @property
    def reference(self) -> JobReference:
        """Identifies it in the records that it owns."""
        return JobReference(self.key, self.created_us, self.starts)

    def is_waiting_for(self, kind: WaitKind, name: str) -> bool:
        """Whether it is waiting, and this signal, or the end of the job with this key, may end that."""
        is_named = any(wait.kind == kind and wait.name == name for wait in self.waits)
        return self.status == "waiting" and (is_named or len(self.waits) == MAX_LISTED_WAITS)

    @property
    def is_blocked(self) -> bool:
        """Whether it waits for a host that can handle it. ``error`` says why."""
        return self.blocked is not None and self.state == "queued" and self.due_ms == self.blocked.until_ms

    @property
    def label(self) -> str:
        """Names it in logs and errors."""
        return f"{self.kind.value} {self.id!r} of {self.agent!r}"

    @property
    def reminder_name(self) -> str:
        """The name under which a reminder was set. It differs from the id only for a detached occurrence."""
        name, _, number = self.id.rpartition(DETACHED)
        return name if name and number.isdecimal() else self.id

    @property
    def repeats(self) -> bool:
        """Whether it is a reminder with a period or a cron schedule."""
        return self.every_ms > 0 or self.cron is not None

    @property
    def message_id(self) -> str:
        """What the handler sees as ``ctx.message_id``. It is the same in every retry."""
        if self.kind is not Kind.REMINDER:
            return self.id
        planned = datetime.fromtimestamp(self.planned_ms / 1_000, timezone.utc).isoformat(timespec="milliseconds")
        return f"reminder {self.reminder_name} {planned}"

    @property
    def attempt_id(self) -> str:
        """Deduplicates a reminder, whose retry must not get the stored exception. Release 0.1.0 uses the same form."""
        raised = self.failures + self.raised_outages
        return f"{self.message_id} try {raised + 1}" if raised else self.message_id

    @property
    def work(self) -> Work:
        """Its column in the table of failures."""
        return _WORK[self.kind]

    @property
    def was_suspended(self) -> bool:
        """Whether its last attempt ended in a wait."""
        return bool(self.history) and self.history[-1].outcome == _SUSPENDED

    @property
    def was_interrupted(self) -> bool:
        """Whether it is a job that lost its turn to a crash, a stop or a brief outage, and so may skip the rotation.

        A job that gave its turn up, to wait or to back off, queues like a new one. So does one that was requeued.
        """
        if self.kind is not Kind.JOB or not self.starts or self.failures:
            return False
        is_backing_off = 0 < self.changed_ms < self.due_ms  # release 0.2.0 stores no ``changed_ms``
        was_requeued = self.planned_ms > self.started_ms
        return not (self.was_suspended or is_backing_off or was_requeued)

    def header(self) -> DurableMessage:
        """This message without its body."""
        return replace(self, body=None)

    def reported(self) -> DurableMessage:
        """Its header for callers, which may be of a release that knows no clean-up."""
        if self.cleanup is None:
            return self.header()
        return replace(self, body=None, state="cancelled", cleanup=None, waits=())

    def started(self, runner: NodeId, host: str = "", now_ms: int = 0) -> DurableMessage:
        """An attempt starts."""
        return replace(
            self,
            state="running",
            runner=runner,
            starts=self.starts + 1,
            attempts=self.attempts + 1,
            host=host,
            started_ms=now_ms,
            changed_ms=now_ms,
            waits=(),
            blocked=None,
        )

    def blocked_by(self, error: StateVersionError | None, now_ms: int, until_ms: int) -> DurableMessage:
        """No live host can load the agent's state or, without ``error``, has a handler for the message."""
        reason = f"no host that can take the agent handles {self.type_name!r}" if error is None else str(error)
        decision = decide(self.work, Cause.NO_CAPABLE_HOST, History(is_overdue=until_ms <= now_ms))
        if decision.action is Action.DEAD_LETTER:
            return self.dead_lettered(f"it was blocked for event_retention_s: {reason}", now_ms)
        blocked = Blocked(until_ms, self.unblocked().due_ms, 0 if error is None else error.stored_version)
        text = abridged(f"blocked: {reason}", MAX_ERROR_CHARS)
        return replace(self.released(now_ms, "blocked"), blocked=blocked, due_ms=until_ms, error=text)

    def awaiting_host(self, agent_type: str, until_ms: int) -> DurableMessage:
        """Blocked after an outage, until the agent type that its handler needs has a host, or is no longer known."""
        text = abridged(f"blocked: until agent type {agent_type!r} has a host: {self.error}", MAX_ERROR_CHARS)
        return replace(self, blocked=Blocked(until_ms, self.due_ms, needs=agent_type), due_ms=until_ms, error=text)

    def unblocked(self) -> DurableMessage:
        """Back at its place in its type's queue."""
        return replace(self, due_ms=self.blocked.due_ms, error=None) if self.blocked and self.is_blocked else self

    @property
    def max_group(self) -> float:
        """With how many other suspects it may run: half of the group that has just crashed, to find the culprit."""
        return self.group_size // 2 if self.group_size > 1 else math.inf

    def progressed(self) -> DurableMessage:
        """A step, a wait or a child job has ended for the first time, so earlier crashes were not its fault."""
        return replace(self, crashes=0, lost_runners=(), outages=0, failed_activations=0)

    def released(self, now_ms: int = 0, outcome: str = "interrupted") -> DurableMessage:
        """The attempt was interrupted through no fault of the message, which keeps its place in the queue."""
        return replace(self._ended(outcome, now_ms), attempts=self.attempts - (self.state == "running"))

    def suspended(self, waits: Sequence[Wait], now_ms: int) -> DurableMessage:
        """The job waits without running, until the first deadline or until it is ``woken``."""
        listed = tuple(sorted(waits, key=lambda wait: wait.deadline_ms)[:MAX_LISTED_WAITS])
        due_ms = listed[0].deadline_ms
        if any(wait.kind == "job" for wait in waits):
            due_ms = min(due_ms, now_ms + MIN_RECHECK_MS)
        return replace(self.released(now_ms, _SUSPENDED), waits=listed, due_ms=due_ms)

    def stood_back(self, due_ms: int, now_ms: int) -> DurableMessage:
        """The job lets others go first. It is queued rather than waiting, until ``due_ms`` or until it is ``woken``."""
        return replace(self.released(now_ms, _SUSPENDED), due_ms=due_ms)

    def rechecked(self, now_ms: int, *, is_parent: bool) -> DurableMessage:
        """The jobs that it waits for are unfinished. Children wake their parent, unless a crash loses that notice."""
        waited_ms = now_ms - self.changed_ms
        pause_ms = min(max(waited_ms // 4, MIN_RECHECK_MS), MAX_PARENT_RECHECK_MS if is_parent else MAX_RECHECK_MS)
        return replace(self, due_ms=min(self.waits[0].deadline_ms, now_ms + pause_ms))

    def woken(self, now_ms: int) -> DurableMessage:
        """A signal that the job waits for has arrived, or a job that it waits for has finished."""
        return replace(self, waits=(), is_closing=False, due_ms=min(self.due_ms, now_ms), changed_ms=now_ms)

    def crashed(self, now_ms: int, survivor: NodeId) -> DurableMessage:
        """The process was lost during the attempt, as ``survivor`` sees it.

        The sides of a network partition take each other for lost again and again. So each process counts once, and the
        survivor not at all. A job that was only waiting is not blamed, nor one that ran in a group of suspects.
        """
        blamed = () if self.waits or self.group_size > 1 else (self.runner,)
        lost = tuple(sorted({*self.lost_runners, *blamed} - {survivor}))
        after = replace(
            self._ended(_LOST, now_ms),
            crashes=self.crashes + len(lost) - len(self.lost_runners),
            lost_runners=lost,
            losses=self.losses + (self.runner not in (*self.lost_runners, survivor)),
            error=_LOST,
        )
        decision = decide(self.work, Cause.CRASH, History(crashes=after.crashes, losses=after.losses))
        return after.dead_lettered(decision.reason, now_ms) if decision.action is Action.DEAD_LETTER else after

    def failed(
        self, cause: Cause, error: str, now_ms: int, jitter: float = 0.0, classes: AbstractSet[str] = frozenset()
    ) -> DurableMessage:
        """The attempt has failed: count that, and carry out the decision.

        ``jitter`` is a random number from 0 to 1. ``classes`` names the exception's class and its bases.
        """
        earlier, after = self._counted(cause, error, now_ms)
        after = replace(after, error=abridged(error, MAX_ERROR_CHARS))
        retry = self.retry
        policy = (
            Policy() if classes.isdisjoint(retry.on) else Policy(retry.attempts, retry.backoff_ms, retry.max_backoff_ms)
        )
        decision = decide(self.work, cause, History(earlier, losses=after.losses, policy=policy))
        if decision.action in (Action.RETRY, Action.WAIT):
            if decision.pause_ms is None:
                return after
            return replace(after, due_ms=now_ms + round(decision.pause_ms * (1 + jitter / 4)))
        if self.repeats and self.is_own_failure(cause):  # only this occurrence has failed; see ``occurrences.py``
            return self._next_period(now_ms)
        if self.cleanup is not None:
            return after.dead_lettered(error, now_ms)
        if decision.action is Action.FAIL:
            return replace(after, state="failed", due_ms=now_ms + self.retention_ms)
        return after.dead_lettered(f"{decision.reason}: {error}" if decision.reason else error, now_ms)

    def is_own_failure(self, cause: Cause) -> bool:
        """Whether a failure with this cause counts in ``failures``, so that the message's retry policy applies."""
        if cause is Cause.LOST_COMMIT:
            return self.kind is Kind.REMINDER  # the dispatcher commits for it, as for a call
        return cause in (Cause.RAISED, Cause.CANCELLED, Cause.REFUSED, Cause.DROPPED)

    def _counted(self, cause: Cause, error: str, now_ms: int) -> tuple[int, DurableMessage]:
        """The value that the cause's counter had so far, and the message with this failure counted."""
        if self.is_own_failure(cause):
            return self.failures, replace(self._ended(error, now_ms), failures=self.failures + 1)
        if cause is Cause.LOST_COMMIT:
            return self.lost_commits, replace(self._ended(error, now_ms), lost_commits=self.lost_commits + 1)
        if cause in (Cause.OUTAGE, Cause.LOST_PEER):
            losses = self.losses + (cause is Cause.LOST_PEER)
            return self.outages, replace(self.released(now_ms, error), outages=self.outages + 1, losses=losses)
        if cause is Cause.NOT_ACTIVATED:
            earlier = self.failed_activations
            return earlier, replace(self.released(now_ms, error), failed_activations=earlier + 1)
        return 0, self._ended(error, now_ms)

    def succeeded(self, now_ms: int) -> DurableMessage | None:
        """The handler has returned. None if there is nothing to retain."""
        if self.repeats:
            return self._next_period(now_ms)
        if not self.retention_ms:
            return None
        due_ms = now_ms + self.retention_ms
        return replace(self, state="succeeded", due_ms=due_ms, changed_ms=now_ms, waits=(), is_closing=False)

    def cancel_requested(self, now_ms: int) -> DurableMessage:
        """It is cancelled from outside its attempt. If it has steps, it is replayed so that it can clean up."""
        if self.cleanup is not None:
            return self
        if not self.has_steps:
            return self.cancelled(now_ms)
        after = self.cancelled(now_ms).progressed()
        return replace(after, state="queued", cleanup="queued", due_ms=now_ms, blocked=None)

    def cancelled(self, now_ms: int) -> DurableMessage:
        """It will not run again."""
        after = self._ended("cancelled", now_ms)
        error = None if self.is_blocked else self.error
        return replace(after, state="cancelled", cleanup=None, error=error, due_ms=now_ms + self.retention_ms)

    def dead_lettered(self, error: str, now_ms: int) -> DurableMessage:
        """It will not run again until an operator retries it."""
        after = self._ended(error, now_ms)
        if self.cleanup is not None:  # callers have seen it cancelled
            return replace(after.cancelled(now_ms), error=abridged(CLEANUP_FAILED + error, MAX_ERROR_CHARS))
        due_ms = now_ms + max(DEAD_LETTER_RETENTION_MS, self.retention_ms)
        return replace(after, state="failed", dead=True, error=abridged(error, MAX_ERROR_CHARS), due_ms=due_ms)

    def resumed(self, due_ms: int) -> DurableMessage:
        """Queued again, with all of its retries, its journal and its signals."""
        fresh = replace(self.progressed(), failures=0, lost_commits=0, losses=0, raised_outages=0)
        return replace(fresh, state="queued", dead=False, blocked=None, due_ms=due_ms, changed_ms=due_ms)

    def requeued(self, due_ms: int) -> DurableMessage:
        """As ``resumed``, but a job loses its signals, and its journal from the first wait on."""
        entries = self.entries if self.first_outcome is None else self.first_outcome
        return replace(self.resumed(due_ms), entries=entries, first_outcome=None, planned_ms=due_ms)

    def _ended(self, outcome: str, now_ms: int) -> DurableMessage:
        """Queued, with the running attempt of a job in its history."""
        history = self.history
        now_ms = now_ms or self.changed_ms
        if self.state == "running" and self.kind is Kind.JOB:
            attempt = EndedAttempt(self.started_ms, now_ms, self.host, abridged(outcome, MAX_OUTCOME_CHARS))
            history = (*history, attempt)[-MAX_HISTORY:]
        return replace(self, state="queued", waits=(), changed_ms=now_ms, history=history, is_closing=False)

    def _next_period(self, now_ms: int) -> DurableMessage:
        try:
            return replace(self.requeued(self.next_occurrence_ms(now_ms)), attempts=0, error=None)
        except ValueError as error:  # this host lacks the time zone
            return self.dead_lettered(f"its next occurrence can't be computed: {error}", now_ms)

    def next_occurrence_ms(self, now_ms: int) -> int:
        """When a reminder that repeats occurs after the present one. Missed ones are skipped. Raises ValueError."""
        after_ms = max(now_ms, self.planned_ms)
        if self.cron is not None:
            return self.cron.next_ms(after_ms)
        return after_ms + self.every_ms - (after_ms - self.planned_ms) % self.every_ms


_WORK = {Kind.JOB: Work.JOB, Kind.REMINDER: Work.REMINDER, Kind.EVENT: Work.STORED_EVENT}
_SUSPENDED = "suspended"
_LOST = "its process was lost"
_decode_plain = msgspec.msgpack.Decoder(DurableMessage).decode
_WRAPPER = b"\x91"  # a msgpack array of one item


def encode_header(message: DurableMessage) -> bytes:
    """The stored header, in a form that keeps earlier releases from running what they would get wrong."""
    if message.cleanup is not None:  # release 0.3.0 would run it as if nobody had cancelled it
        return encode(replace(message, body=None, state="cancelled", cleanup=message.state))
    header = encode(replace(message, body=None))
    if message.cron is not None:  # release 0.3.0 would deliver it once and delete it, so it skips this form
        return _WRAPPER + _WRAPPER + header
    if message.has_approvals and message.is_pending:  # release 0.3.0 would take anybody's signal, so it skips this form
        return _WRAPPER + _WRAPPER + header
    # Release 0.2.0 would run a job's steps again, so it gets a header that it can't decode, and skips.
    return _WRAPPER + header if message.has_steps and message.is_pending else header


def decode_header(header: bytes) -> DurableMessage:
    """Raises msgspec.DecodeError."""
    message = _decode_plain(header.lstrip(_WRAPPER))
    return message if message.cleanup is None else replace(message, state=message.cleanup)
