"""Merges a job's attempts, journal and signals into one timeline."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import datetime
from typing import Any, TypeAlias

from msgspec.structs import replace

from zmqagents._text import abridged
from zmqagents.runtime.durable.core.entries import Entry
from zmqagents.runtime.durable.core.message import (
    MAX_ERROR_CHARS,
    NEVER_MS,
    DurableMessage,
    Payload,
    Wait,
)
from zmqagents.runtime.durable.core.transitions import CANCELLED_LATE, CLEANUP_FAILED
from zmqagents.runtime.durable.jobs.handle import time_of
from zmqagents.runtime.durable.store.approvals import outcome_of
from zmqagents.runtime.durable.store.journal_records import JobHistory
from zmqagents.runtime.inspection.reports import (
    NOT_RETRIED,
    TimelineEntry,
)
from zmqagents.runtime.schema import (
    split_key,
)
from zmqagents.runtime.serialization import json_text
from zmqagents.runtime.serialization.tagged.compiler import simplified

_NOT_FAILURES = ("suspended", "interrupted", "cancelled", "blocked", "late signal")
_WAIT_STATUSES = {"done": "done", "timeout": "timed out", "abandoned": "abandoned"}
_DECISION_STEP = "decided by "  # how a turn's journal names an approver's answer; a replay finds it by that name

TimelineEvent: TypeAlias = "tuple[TimelineEntry, Payload | None]"
_Stored: TypeAlias = "tuple[Entry, Payload | None]"


def timeline_of(job: DurableMessage, history: JobHistory, now_ms: int) -> list[TimelineEvent]:
    """Return a job's events by start time, each with the result of a step or another job, or a signal's value."""
    cancelled_ms = next((entry.started_ms for entry, _ in history.entries if entry.kind == "cancel"), None)
    until_ms = (cancelled_ms or job.changed_ms) if job.has_outcome else now_ms  # of what has no recorded end
    events: list[TimelineEvent] = [(event, None) for event in _attempts(job, now_ms)]
    if job.status == "cancelled":
        events += ((event, None) for event in _cancellation(job, cancelled_ms, now_ms))
    children = {entry.path[-1][0]: entry for entry, _ in history.entries if entry.kind == "job"}
    # The job may look at another one many times. Only its latest look is shown.
    looks = {entry.path[-1][0]: (entry, value) for entry, value in history.entries if entry.kind == "result"}
    for entry, value in history.entries:
        key = entry.path[-1][0]
        if entry.is_marker and entry.outcome == "done":
            # The journal doesn't say whether its function has returned.
            row = _entry("recorded", entry.name, entry.started_ms, status="done" if job.state == "succeeded" else "")
            events.append((replace(row, path=entry.names), None))
        elif entry.kind == "step":
            events.append(_of_step(job, entry, value, until_ms))
        elif entry.is_wait:
            events.append((replace(_of_wait(job, entry, until_ms), path=entry.names), None))
        elif entry.kind == "job" or (entry.kind == "result" and key not in children and looks[key][0] is entry):
            row, result = _of_other_job(job, entry, looks.get(key), until_ms)
            if entry.reset_at:
                row.status += ", released"
            events.append((row, result))
    events += ((step, None) for step in _discarded_steps(history))
    consumed = {entry.signal for entry, _ in history.entries}
    for position, signal in enumerate(history.signals):
        status = "received" if position in consumed else "unread"
        row = _entry("signal", signal.name, signal.sent_ms, status=status)
        if signal.user is not None:
            verb = outcome_of("signal", _json_in(signal.value)) if signal.approval else "sent"
            row.detail = f"{verb} by {signal.user.id}:"
        events.append((row, signal.value))
    events.sort(key=lambda event: event[0].started)
    rows = [row for row, _ in events]
    nest_in_recorded(rows, rows)
    return [(_entry("submitted", job.type_name, job.created_us // 1_000), None), *events]


def nest_in_recorded(rows: Iterable[TimelineEntry], timeline: Iterable[TimelineEntry]) -> None:
    """Move each of the new ``rows``, in order of their start, into the timeline's ``recorded`` calls that made it.

    In the journal, "plan: model" is a sibling of "plan". Its path becomes that of a child, and its name stays.
    """
    calls = {row.name: row for row in timeline if row.kind == "recorded"}
    for row in rows if calls else ():
        names, row.path, outer = row.path, [], ""
        for name in names:
            start = 0
            for colon in re.finditer(": ", name):
                if (call := calls.get(outer + name[: colon.start()])) is not None:
                    row.path.append(name[start : colon.start()])
                    start = colon.end()
                    _account_for(row, call)
            row.path.append(name[start:])
            outer += f"{name}/"


def _account_for(step: TimelineEntry, call: TimelineEntry) -> None:
    """Extend a ``recorded`` call to the end of one of its steps, and show if that step is running or will run again."""
    delay = datetime.fromisoformat(step.started) - datetime.fromisoformat(call.started)
    call.duration_s = max(call.duration_s or 0, round(delay.total_seconds() + (step.duration_s or 0), 3))
    is_open = step.status in ("running", "cut off") or step.status.endswith(", released")
    if is_open and step.kind == "step" and call.status not in ("done", "running"):
        call.status = step.status


def _attempts(job: DurableMessage, now_ms: int) -> Iterator[TimelineEntry]:
    for ended in job.history:
        status, detail = (ended.outcome, "") if ended.outcome in _NOT_FAILURES else ("failed", ended.outcome)
        entry = _entry("attempt", f"on {ended.host}", ended.started_ms, ended.ended_ms, status)
        entry.detail = detail
        if ended.started_ms:  # else its times are unknown
            yield entry
    if job.started_ms and job.state in ("running", "succeeded"):
        ended_ms = now_ms if job.is_running else job.changed_ms
        yield _entry("attempt", f"on {job.host}", job.started_ms, ended_ms, job.state)


def _cancellation(job: DurableMessage, cancelled_ms: int | None, now_ms: int) -> Iterator[TimelineEntry]:
    """Yield the rows of a cancellation and its clean-up. ``cancelled_ms`` is when the handler learnt of it, if ever."""
    started_ms = cancelled_ms or job.changed_ms
    yield _entry("cancelled", "", started_ms)
    error = job.error or ""
    if job.is_cleaning_up:
        yield _entry("clean-up", "", started_ms, now_ms, job.state)
    elif error.startswith(CLEANUP_FAILED):
        failed = _entry("clean-up", "", started_ms, job.changed_ms, "failed")
        failed.detail = error.removeprefix(CLEANUP_FAILED)
        yield failed
    elif cancelled_ms is not None and error != CANCELLED_LATE:
        yield _entry("clean-up", "", started_ms, job.changed_ms, "done")


def _of_step(job: DurableMessage, step: Entry, value: Payload | None, until_ms: int) -> TimelineEvent:
    row = _entry("step", step.name, step.started_ms, step.ended_ms or None, step.outcome)
    if step.outcome == "done":
        row.detail = f"in try {step.tries + 1}:" if step.tries else ""
    elif step.outcome == "failed" and step.is_final:
        row.status = "failed" if step.reset_at else NOT_RETRIED
        row.detail = f"it has run, but its result can't be stored: {_exception_in(value)}"
    elif step.outcome == "failed":
        row.detail = (f"in try {step.tries + 1}: " if step.tries else "") + _exception_in(value)
    elif step.outcome == "retrying":
        row.detail = f"try {step.tries} failed: {_exception_in(value)}"
        if job.has_outcome and not job.is_cleaning_up:
            row.status = "cut off"
        else:
            row.deadline = iso_time(step.deadline_ms)
    elif step.outcome == "abandoned":
        row.status = "cancelled"
        row.detail = "by the handler, after it had returned:" if step.has_result else "by the handler"
    elif job.status == "running" and step.started_ms >= job.started_ms:  # a sibling has stored its start
        row = _entry("step", step.name, step.started_ms, until_ms, "running")
    else:
        row.status = "cut off"
    row.path = step.names
    if step.name.startswith(_DECISION_STEP) and value is not None:
        _name_decision(row, _json_in(value))
    if step.reset_at:
        row.status += ", released"
    return row, value if step.outcome == "done" or (step.outcome == "abandoned" and step.has_result) else None


def _name_decision(row: TimelineEntry, decision: Any) -> None:
    """Rename the step that records an approver's answer, as in "approved by bob"."""
    if isinstance(decision, dict) and decision.keys() >= {"request", "answer"}:  # else it is an application's step
        verb = outcome_of(decision.get("kind", "approval"), decision["answer"])
        row.name = f"{verb} by {row.name.removeprefix(_DECISION_STEP)}"
        row.path = [row.name]


def _json_in(payload: Payload) -> Any:
    """Return a payload's JSON value, or None if it has another format."""
    with suppress(ValueError, RecursionError):
        return json_text.decode(simplified(*payload[1:])[1])
    return None


def _discarded_steps(history: JobHistory) -> Iterator[TimelineEntry]:
    """Yield the steps that ``show_discarded_step`` has noted, such as a graph's failed node."""
    for note in history.notes:
        if note.startswith(b'{"discarded":'):
            path, started_ms, ended_ms, status, detail = json_text.decode(note)["discarded"]
            yield replace(_entry("step", "/".join(path), started_ms, ended_ms, status), path=path, detail=detail)


def _of_wait(job: DurableMessage, wait: Entry, until_ms: int) -> TimelineEntry:
    status = _WAIT_STATUSES.get(wait.outcome, "abandoned" if job.has_outcome else "waiting")
    kind = "sleep" if wait.kind == "sleep" else "wait"
    row = _entry(kind, wait.name, wait.started_ms, wait.ended_ms or until_ms, status)
    if status == "waiting" and wait.deadline_ms != NEVER_MS:
        row.deadline = iso_time(wait.deadline_ms)
    return row


def _of_other_job(job: DurableMessage, first: Entry, look: _Stored | None, until_ms: int) -> TimelineEvent:
    """Return one row for a child's submission and the wait for it, or for the wait for a job that is no child."""
    agent, _, job_id = split_key(first.path[-1][0])
    is_child = first.kind == "job"
    kind, name = ("child", f"{agent} {job_id}") if is_child else ("wait", f"for {agent} {job_id}")
    has_finished = is_child and bool(first.outcome)
    if look is None:  # the job may never await it
        status = "failed" if first.has_failed else "finished" if has_finished else "submitted"
        return _entry(kind, name, first.started_ms, first.ended_ms or None, status, (agent, job_id)), None
    wait, value = look
    waited = _of_wait(job, wait, until_ms)
    row = _entry(kind, name, first.started_ms, wait.ended_ms or until_ms, waited.status, (agent, job_id))
    row.deadline = None if wait.outcome else waited.deadline
    if wait.outcome == "done":
        row.status = "finished"
        return row, value
    if wait.outcome == "failed":
        row.detail = _exception_in(value)
        error_class = row.detail.partition(":")[0].rpartition(".")[2]
        if error_class in ("TimeoutError", "CallTimeoutError") and not has_finished:  # else it is the child's own
            row.status = "timed out"
        else:
            row.status = "cancelled" if error_class == "JobCancelledError" else "failed"
    return row, None


def _exception_in(failure: Payload | None) -> str:
    """Return the class and the text of a stored exception."""
    stored = {} if failure is None else json_text.decode(failure[2])
    return abridged(": ".join(filter(None, (stored.get("name"), stored.get("text")))), MAX_ERROR_CHARS)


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
    """Describe a wait, as in ``signal 'approval'``."""
    if wait.kind != "job":
        return f"{wait.kind} {wait.name!r}"
    agent, _, job_id = split_key(wait.name)
    return f"job {job_id!r} of {agent}"


def iso_time(time_ms: int) -> str:
    """Format milliseconds since 1970 in ISO 8601."""
    return time_of(min(time_ms, NEVER_MS)).isoformat(timespec="milliseconds")
