"""A durable message and its transitions, without I/O, clock or randomness.

::

    queued ──start──▶ running ──▶ succeeded, failed or cancelled ──▶ purged when due
       ▲                 │                      │
       └── retry, stop ──┴────── requeue ───────┘

Each transition is a compare-and-set in the store, so two processes can't both finish a message. An attempt is written
before its handler runs: a message that is running in a process that is gone has seen a crash.
"""

from __future__ import annotations

from datetime import datetime, timezone
from enum import Enum
from typing import Literal, TypeAlias

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from zmqagents._text import abridged
from zmqagents.protocol.agents.event_order import MAX_CRASHES, POISON
from zmqagents.protocol.wire.ids import AgentKey, NodeId, agent_type_of

MAX_LOST_COMMITS = 8  # an outage costs one; more mean that the agent's state can't be saved at all
MAX_ERROR_CHARS = 500  # in the header, which every scan reads; the body has the whole exception
DAY_MS = 86_400_000
DEAD_LETTER_RETENTION_MS = 30 * DAY_MS

PREFIX = "message/"
FINISHED_QUEUE, DEAD_QUEUE = "finished", "dead"

State: TypeAlias = Literal["queued", "running", "succeeded", "failed", "cancelled"]
Payload: TypeAlias = tuple[str, str, bytes]
"""Type name, content type and bytes of a message."""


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


class EventHeader(Struct, frozen=True, array_like=True, gc=False):
    """The fields of an EVENT frame that other durable messages lack."""

    topic_type: str
    topic_source: str
    message_id: str
    token: str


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
    planned_ms: int = 0
    """When a reminder was due before any retry."""
    state: State = "queued"
    dead: bool = False
    """Whether it has failed in a way that an operator should look at."""
    runner: NodeId = b""
    """The process of the latest attempt."""
    starts: int = 0
    """Unlike ``attempts``, it also counts those that a graceful stop interrupted."""
    attempts: int = 0
    failures: int = 0
    crashes: int = 0
    lost_runners: tuple[NodeId, ...] = ()
    """The processes that ``crashes`` counts."""
    lost_commits: int = 0
    error: str | None = None
    version: int = 0
    """Of its record; 0 before it is stored."""
    body: bytes | None = None
    """An encoded ``Body``; None if it was not read."""

    @property
    def key(self) -> str:
        """The key of its record."""
        return key_of(self.agent, self.kind, self.id)

    @property
    def queue(self) -> str:
        """The queue of its record."""
        if self.is_pending:
            return queue_of(agent_type_of(self.agent))
        return DEAD_QUEUE if self.dead else FINISHED_QUEUE

    @property
    def is_pending(self) -> bool:
        """Whether it is queued or running."""
        return self.state in ("queued", "running")

    @property
    def label(self) -> str:
        """Names it in logs and errors."""
        return f"{self.kind.value} {self.id!r} of {self.agent!r}"

    @property
    def message_id(self) -> str:
        """What the handler sees as ``ctx.message_id``. It is the same in every retry."""
        if self.kind is not Kind.REMINDER:
            return self.id
        planned = datetime.fromtimestamp(self.planned_ms / 1_000, timezone.utc).isoformat(timespec="milliseconds")
        return f"reminder {self.id} {planned}"

    @property
    def attempt_id(self) -> str:
        """Deduplicates a reminder, whose retry must not get the stored exception. Release 0.1.0 uses the same form."""
        return f"{self.message_id} try {self.failures + 1}" if self.failures else self.message_id

    def header(self) -> DurableMessage:
        """Without the body."""
        return replace(self, body=None)

    def started(self, runner: NodeId) -> DurableMessage:
        """An attempt begins."""
        return replace(self, state="running", runner=runner, starts=self.starts + 1, attempts=self.attempts + 1)

    def released(self) -> DurableMessage:
        """The attempt was interrupted through no fault of the message, which keeps its place in the queue."""
        return replace(self, state="queued", attempts=self.attempts - 1)

    def crashed(self, now_ms: int, survivor: NodeId) -> DurableMessage:
        """The process was lost during the attempt, as ``survivor`` sees it.

        The sides of a network partition take each other for lost again and again. So each process counts once, and the
        survivor not at all.
        """
        lost = tuple(sorted({*self.lost_runners, self.runner} - {survivor}))
        crashes = self.crashes + len(lost) - len(self.lost_runners)
        after = replace(self, state="queued", crashes=crashes, lost_runners=lost, error="its process was lost")
        if after.crashes < MAX_CRASHES:
            return after
        return after.dead_lettered(POISON, now_ms)

    def commit_lost(self, error: str, now_ms: int) -> DurableMessage:
        """The agent's state could not be loaded or committed."""
        after = replace(
            self, state="queued", lost_commits=self.lost_commits + 1, error=abridged(error, MAX_ERROR_CHARS)
        )
        return after if after.lost_commits < MAX_LOST_COMMITS else after.dead_lettered(error, now_ms)

    def succeeded(self, now_ms: int) -> DurableMessage | None:
        """The handler has returned. None if there is nothing to retain."""
        if self.every_ms:
            return self._next_period(now_ms)
        return replace(self, state="succeeded", due_ms=now_ms + self.retention_ms) if self.retention_ms else None

    def raised(self, classes: set[str], error: str, now_ms: int, jitter: float) -> DurableMessage:
        """The handler has raised an instance of ``classes``. ``jitter`` is a random number from 0 to 1."""
        retry = self.retry
        after = replace(self, failures=self.failures + 1, error=abridged(error, MAX_ERROR_CHARS))
        if after.failures < retry.attempts and not classes.isdisjoint(retry.on):
            backoff_ms = min(retry.backoff_ms << self.failures, retry.max_backoff_ms)
            return replace(after, state="queued", due_ms=now_ms + round(backoff_ms * (1 + jitter / 4)))
        if self.every_ms:
            return self._next_period(now_ms)
        if self.kind is Kind.JOB:
            return replace(after, state="failed", due_ms=now_ms + self.retention_ms)
        return after.dead_lettered(error, now_ms)

    def cancelled(self, now_ms: int) -> DurableMessage:
        """It will not run again."""
        return replace(self, state="cancelled", due_ms=now_ms + self.retention_ms)

    def dead_lettered(self, error: str, now_ms: int) -> DurableMessage:
        """It will not run again until an operator retries it."""
        due_ms = now_ms + max(DEAD_LETTER_RETENTION_MS, self.retention_ms)
        return replace(self, state="failed", dead=True, error=abridged(error, MAX_ERROR_CHARS), due_ms=due_ms)

    def requeued(self, due_ms: int) -> DurableMessage:
        """Queued again, with all of its retries."""
        fresh = replace(self, failures=0, crashes=0, lost_runners=(), lost_commits=0)
        return replace(fresh, state="queued", dead=False, due_ms=due_ms, planned_ms=due_ms)

    def _next_period(self, now_ms: int) -> DurableMessage:
        """Periods that were missed are skipped."""
        missed = max(now_ms - self.planned_ms, 0) // self.every_ms
        return replace(self.requeued(self.planned_ms + (missed + 1) * self.every_ms), attempts=0, error=None)


decode_header = msgspec.msgpack.Decoder(DurableMessage).decode


def prefix_of(agent: AgentKey) -> str:
    """What the keys of this agent's messages begin with, and no others."""
    return PREFIX + agent.replace("\x1e", "\x1e0").replace("\x1f", "\x1e1") + "\x1f"


def key_of(agent: AgentKey, kind: Kind, message_id: str) -> str:
    """The key of a message's record."""
    return f"{prefix_of(agent)}{kind.value}\x1f{message_id}"


def split_key(key: str) -> tuple[AgentKey, str, str]:
    """The agent, the name of the kind, and the id."""
    agent, kind, message_id = key.removeprefix(PREFIX).split("\x1f", 2)
    return agent.replace("\x1e1", "\x1f").replace("\x1e0", "\x1e"), kind, message_id


def queue_of(agent_type: str) -> str:
    """The queue of a type's pending messages."""
    return f"pending/{agent_type}"
