"""What applications can read about a job."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from typing import Any

from zmqagents.runtime.durable.message import NEVER_MS, DurableMessage, JobState, Wait, WaitKind, split_key

_EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)


@dataclass(frozen=True, slots=True)
class JobWait:
    """Something that a job waits for."""

    kind: WaitKind
    """``"signal"``, ``"sleep"`` or ``"job"``."""
    name: str
    """That of the signal or the sleep; for a job, its agent and its id, separated by a space."""
    since: datetime
    deadline: datetime | None


@dataclass(frozen=True, slots=True)
class JobStatus:
    """A job at one moment. Times are in UTC."""

    state: JobState
    """``"queued"``, ``"running"``, ``"waiting"``, ``"succeeded"``, ``"failed"`` or ``"cancelled"``."""
    attempts: int
    """Attempts that were started, without those that a wait, an outage or a graceful stop ended."""
    last_error: str | None
    """Why the latest unsuccessful attempt ended."""
    submitted: datetime
    due: datetime | None
    """When a queued job is started or retried at the earliest, or the first deadline of a waiting one."""
    started: datetime | None = None
    """The start of the latest attempt."""
    finished: datetime | None = None
    updated: datetime | None = None
    """When the state last changed."""
    host: str | None = None
    """The instance id of the process of the latest attempt."""
    waiting_for: tuple[JobWait, ...] = ()
    """Up to 16 waits of a waiting job, or of a running one that only awaits other jobs."""


@dataclass(frozen=True, slots=True)
class JobStep:
    """A finished step of a job."""

    name: str
    """With the names of the enclosing steps, and a number if it was repeated: ``"plan/model#2"``."""
    started: datetime
    finished: datetime
    result: Any
    """An ``UnknownPayload`` if this process doesn't know its class."""


@dataclass(frozen=True, slots=True)
class JobPart:
    """One part of a job's response."""

    number: int
    """Counts from 1, and jumps ahead with each new attempt. Pass it as ``after`` to resume."""
    message: Any
    """What the handler passed to ``send_part``."""
    restarted: bool
    """Whether a new attempt has started over since the previous part: discard the earlier parts."""
    missed: int
    """How many parts just before this one had left the buffer."""


def status_of(job: DurableMessage) -> JobStatus:
    """Release 0.2.0 stores no times but those of submission and expiry."""
    submitted = _EPOCH + timedelta(microseconds=job.created_us)
    changed_ms = job.changed_ms or (0 if job.is_pending or job.dead else job.due_ms - job.retention_ms)
    updated = max(time_of(changed_ms), submitted)
    return JobStatus(
        job.status,
        job.attempts,
        job.error,
        submitted,
        due=time_of(job.due_ms) if job.state == "queued" and job.due_ms != NEVER_MS and not job.is_blocked else None,
        started=time_of(job.started_ms) if job.started_ms else None,
        finished=None if job.is_pending else updated,
        updated=updated,
        host=job.host or None,
        waiting_for=tuple(map(_wait_of, job.waits)),
    )


def _wait_of(wait: Wait) -> JobWait:
    name = " ".join(split_key(wait.name)[::2]) if wait.kind == "job" else wait.name
    deadline = None if wait.deadline_ms == NEVER_MS else time_of(wait.deadline_ms)
    return JobWait(wait.kind, name, time_of(wait.since_ms), deadline)


def time_of(stored_ms: int) -> datetime:
    """A stored time. ``fromtimestamp`` fails for distant years on Windows."""
    return _EPOCH + timedelta(milliseconds=stored_ms)
