"""Merges a job's attempts, journal and signals into one timeline."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime, timedelta, timezone
from typing import TypeAlias

from zmqagents.runtime.durable.message import NEVER_MS, DurableMessage, Payload, Wait, split_key
from zmqagents.runtime.durable.steps.records import Entry, JobHistory
from zmqagents.runtime.inspection.reports import TimelineEntry

_EPOCH = datetime.fromtimestamp(0, timezone.utc)
_NOT_FAILURES = ("suspended", "interrupted", "cancelled", "blocked")
_WAIT_STATUSES = {"done": "done", "timeout": "timed out", "abandoned": "abandoned"}

TimelineEvent: TypeAlias = "tuple[TimelineEntry, Payload | None]"


def timeline_of(job: DurableMessage, history: JobHistory, now_ms: int) -> list[TimelineEvent]:
    """In the order of their start, each with a step's result or a signal's value."""
    events: list[TimelineEvent] = [(_entry("submitted", job.type_name, job.created_us // 1_000), None)]
    events += ((attempt, None) for attempt in _attempts(job, now_ms))
    events += (
        (_of_journal(job, entry, now_ms), value if entry.kind == "step" else None) for entry, value in history.entries
    )
    events += ((_entry("signal", one.name, one.sent_ms, status="received"), one.value) for one in history.signals)
    return [events[0], *sorted(events[1:], key=lambda event: event[0].started)]


def _attempts(job: DurableMessage, now_ms: int) -> Iterator[TimelineEntry]:
    for ended in job.history:
        status, detail = (ended.outcome, "") if ended.outcome in _NOT_FAILURES else ("failed", ended.outcome)
        entry = _entry("attempt", f"on {ended.host}", ended.started_ms, ended.ended_ms, status)
        entry.detail = detail
        if ended.started_ms:  # release 0.2.0 records no times
            yield entry
    if job.started_ms and job.state in ("running", "succeeded"):
        ended_ms = now_ms if job.state == "running" else job.changed_ms
        yield _entry("attempt", f"on {job.host}", job.started_ms, ended_ms, job.state)


def _of_journal(job: DurableMessage, entry: Entry, now_ms: int) -> TimelineEntry:
    ended_ms = entry.ended_ms or (now_ms if job.is_pending else job.changed_ms)
    status = _WAIT_STATUSES.get(entry.outcome, "waiting" if job.is_pending else "abandoned")
    if entry.kind == "job":
        agent, _, job_id = split_key(entry.path[0][0])
        if not entry.outcome:  # the job may never await it
            return _entry("child", f"{agent} {job_id}", entry.started_ms, None, "submitted", (agent, job_id))
        return _entry("child", f"{agent} {job_id}", entry.started_ms, ended_ms, "finished", (agent, job_id))
    result = _entry("wait" if entry.kind == "signal" else entry.kind, entry.name, entry.started_ms, ended_ms, status)
    if status == "waiting" and entry.deadline_ms != NEVER_MS:
        result.deadline = iso_time(entry.deadline_ms)
    return result


def _entry(
    kind: str,
    name: str,
    started_ms: int,
    ended_ms: int | None = None,
    status: str = "",
    child: tuple[str, str] | None = None,
) -> TimelineEntry:
    duration_s = None if ended_ms is None else max(ended_ms - started_ms, 0) / 1_000
    return TimelineEntry(
        kind=kind, name=name, started=iso_time(started_ms), duration_s=duration_s, status=status, child=child
    )


def describe_wait(wait: Wait) -> str:
    """Such as ``signal 'approval'``."""
    if wait.kind != "job":
        return f"{wait.kind} {wait.name!r}"
    agent, _, job_id = split_key(wait.name)
    return f"job {job_id!r} of {agent}"


def iso_time(time_ms: int) -> str:
    """Milliseconds since 1970 in ISO 8601."""
    return (_EPOCH + timedelta(milliseconds=min(time_ms, NEVER_MS))).isoformat(timespec="milliseconds")
