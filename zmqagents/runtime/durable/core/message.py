"""A durable message as it is stored, and the phase that its fields encode.

The phase is derived, so that every release can read and write the same records. A *waiting* job is stored as a queued
one that is due at its deadline: it needs nothing from the scheduler, and callers of release 0.2.0 can decode its
status. A cancelled job that is *cleaning up* is queued or running for the scheduler, but cancelled for everyone else.

A plain job pays nothing for steps, since its history is in its header.
"""

from __future__ import annotations

import math
from datetime import datetime, timezone
from enum import Enum, auto
from itertools import takewhile
from typing import Literal, TypeAlias

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from zmqagents.protocol.wire.ids import AgentKey, NodeId, agent_type_of
from zmqagents.runtime.dispatch.failures import Cause, Work
from zmqagents.runtime.durable.core.cron import Cron
from zmqagents.runtime.durable.store.schema import DEAD, FINISHED, OWNED, blocked_queue_of, key_of, queue_of

MAX_LISTED_WAITS = 16
MAX_ERROR_CHARS = 500  # in the header, which every scan reads; the body has the whole exception
DETACHED = "@occurrence-"  # in the id of a detached occurrence, between its name and a number; see ``occurrences.py``
DAY_MS = 86_400_000
NEVER_MS = 253_370_764_800_000  # the year 9999, which a datetime can hold
SUSPENDED = "suspended"  # the outcome of an attempt that has ended in a wait
INTERRUPTED = "interrupted"
LOST = "its process was lost"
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


class JobPhase(Enum):
    """Where a message is in its life; see ``life_cycle.py``."""

    QUEUED = auto()
    WAITING = auto()
    """For a signal, a time or another job, without running."""
    STANDING_BACK = auto()
    """It has let others go first."""
    BLOCKED = auto()
    """It waits for a host, in a queue that the scheduler doesn't read."""
    RUNNING = auto()
    CLOSING = auto()
    """It has looked at its mailbox for the last time, and is about to commit."""
    CLEANUP_QUEUED = auto()
    CLEANUP_BLOCKED = auto()
    CLEANUP_RUNNING = auto()
    SUCCEEDED = auto()
    FAILED = auto()
    DEAD = auto()
    """It has failed in a way that an operator should look at."""
    CANCELLED = auto()

    __hash__ = object.__hash__  # that of Enum is written in Python, and each step looks a phase up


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


class JobWarning(Struct, frozen=True, array_like=True, gc=False):
    """Something that a replay could not vouch for; see ``warnings.py``."""

    subject: str
    """A job has one warning for each."""
    text: str
    is_accepted: bool = False
    """Whether the job was resumed or retried since."""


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
    runner: NodeId = b""
    """The process of the latest attempt."""
    starts: int = 0
    """``transitions.py`` explains this counter and those that follow."""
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
    has_operations: bool = False
    """Whether only releases that record submissions and signals have written it. Earlier ones drop these three."""
    warnings: tuple[JobWarning, ...] = ()
    rerun: tuple[int, ...] = ()
    """The indexes of the entries that an operator has released."""
    version: int = 0
    """The version of its record; 0 before it is stored."""
    body: bytes | None = None
    """An encoded ``Body``; None if it was not read."""

    @property
    def phase(self) -> JobPhase:
        """What the table of its life cycle looks up."""
        if self.state == "running":
            if self.cleanup is not None:
                return JobPhase.CLEANUP_RUNNING
            return JobPhase.CLOSING if self.is_closing else JobPhase.RUNNING
        if self.state != "queued":
            return JobPhase.DEAD if self.dead else _FINISHED[self.state]
        if self.cleanup is not None:
            return JobPhase.CLEANUP_BLOCKED if self.is_blocked else JobPhase.CLEANUP_QUEUED
        if self.is_blocked:
            return JobPhase.BLOCKED
        if self.waits:
            return JobPhase.WAITING
        # Whatever else happens to it, such as a signal, changes it after the end of its attempt or makes it due.
        is_standing_back = self.was_suspended and self.history[-1].ended_ms == self.changed_ms < self.due_ms
        return JobPhase.STANDING_BACK if is_standing_back else JobPhase.QUEUED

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
    def place_ms(self) -> int:
        """Its due time in its type's queue, to which a blocked message returns."""
        return self.blocked.due_ms if self.blocked is not None and self.is_blocked else self.due_ms

    @property
    def is_pending(self) -> bool:
        """Whether it ``is_idle`` or ``is_running``."""
        return self.state in _PENDING

    @property
    def is_idle(self) -> bool:
        """Whether an attempt is yet to start, also one at its clean-up."""
        return self.state == "queued"

    @property
    def is_running(self) -> bool:
        """Whether ``runner`` has started an attempt, and not ended it."""
        return self.state == "running"

    @property
    def is_cleaning_up(self) -> bool:
        """Whether it is cancelled, and its handler has yet to finish cleaning up."""
        return self.cleanup is not None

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
        return bool(self.history) and self.history[-1].outcome == SUSPENDED

    @property
    def was_interrupted(self) -> bool:
        """Whether it is a job that lost its slot to a crash, a stop or a brief outage, and so may skip the rotation.

        A job that gave its slot up, to wait or to back off, queues like a new one. So does one that was requeued.
        """
        if self.kind is not Kind.JOB or not self.starts or self.failures:
            return False
        is_backing_off = 0 < self.changed_ms < self.due_ms  # release 0.2.0 stores no ``changed_ms``
        was_requeued = self.planned_ms > self.started_ms
        return not (self.was_suspended or is_backing_off or was_requeued)

    def was_at_most_woken_since(self, earlier: DurableMessage) -> bool:
        """Whether it differs from that version only in what ``Woken`` and ``Rechecked`` change."""
        woken = replace(earlier, waits=self.waits, due_ms=self.due_ms, changed_ms=self.changed_ms)
        return replace(woken, version=self.version, body=self.body) == self

    def was_lost_since(self, time_ms: int) -> bool:
        """Whether one of its attempts has ended without committing its agent's state since then."""
        return self.lost_commits > 0 or any(one.outcome == LOST and one.ended_ms >= time_ms for one in self.history)

    @property
    def cut_off_since_ms(self) -> int | None:
        """When the latest attempts began, if each of them has ended in the middle of whatever it was doing."""
        cut_off = list(takewhile(lambda one: one.outcome in (LOST, INTERRUPTED), reversed(self.history)))
        return cut_off[-1].started_ms if cut_off else None

    def header(self) -> DurableMessage:
        """This message without its body."""
        return replace(self, body=None)

    def reported(self) -> DurableMessage:
        """Its header for callers, which may be of a release that knows no clean-up."""
        if self.cleanup is None:
            return self.header()
        return replace(self, body=None, state="cancelled", cleanup=None, waits=())

    @property
    def has_setbacks(self) -> bool:
        """Whether progress would reset any of its counters."""
        return bool(self.crashes or self.lost_runners or self.outages or self.failed_activations)

    @property
    def max_group(self) -> float:
        """With how many other suspects it may run: half of the group that has just crashed, to find the culprit."""
        return self.group_size // 2 if self.group_size > 1 else math.inf

    def is_own_failure(self, cause: Cause) -> bool:
        """Whether a failure with this cause counts in ``failures``, so that the message's retry policy applies."""
        if cause is Cause.LOST_COMMIT:
            return self.kind is Kind.REMINDER  # the dispatcher commits for it, as for a call
        return cause in (Cause.RAISED, Cause.CANCELLED, Cause.REFUSED, Cause.DROPPED)

    def next_occurrence_ms(self, now_ms: int) -> int:
        """When a reminder that repeats occurs after the present one. Missed ones are skipped. Raises ValueError."""
        after_ms = max(now_ms, self.planned_ms)
        if self.cron is not None:
            return self.cron.next_ms(after_ms)
        return after_ms + self.every_ms - (after_ms - self.planned_ms) % self.every_ms


_FINISHED = {"succeeded": JobPhase.SUCCEEDED, "failed": JobPhase.FAILED, "cancelled": JobPhase.CANCELLED}
_WORK = {Kind.JOB: Work.JOB, Kind.REMINDER: Work.REMINDER, Kind.EVENT: Work.STORED_EVENT}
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
