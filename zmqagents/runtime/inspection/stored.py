"""Reads an agent's state size, jobs and reminders from a store, for a host or directly for the command line.

Every function raises StoreError if the store fails. Reads are bounded: an agent may have a million jobs.
"""

from __future__ import annotations

import base64
import json
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import aclosing, suppress
from datetime import datetime, timedelta, timezone
from functools import partial
from typing import Any, TypeAlias

import msgspec
from msgspec import Struct
from msgspec.structs import asdict, replace

from zmqagents._text import abridged, printable
from zmqagents.runtime.durable.core.entries import Entry, label_of, rerun_name_of
from zmqagents.runtime.durable.core.message import (
    MAX_ERROR_CHARS,
    NEVER_MS,
    DurableMessage,
    Kind,
    Payload,
    Wait,
    decode_body,
)
from zmqagents.runtime.durable.core.transitions import CANCELLED_LATE, CLEANUP_FAILED
from zmqagents.runtime.durable.store.approvals import OpenRequest, described, opened_ms, read_all
from zmqagents.runtime.durable.store.journal_records import JobHistory, read_history, read_journal
from zmqagents.runtime.durable.store.schema import (
    APPROVALS,
    MESSAGE,
    blocked_queue_of,
    key_of,
    markers_of,
    queue_of,
    reminder_row_of,
    split_key,
)
from zmqagents.runtime.durable.store.storage import MessageStore, by_due_time
from zmqagents.runtime.inspection.cause import cause_of
from zmqagents.runtime.inspection.reports import (
    NOT_RETRIED,
    Inspection,
    InspectRequest,
    JobDetails,
    MessageSummary,
    Repeats,
    RequestSummary,
    StoredReport,
    TimelineEntry,
    WarningReport,
)
from zmqagents.runtime.legacy import reminders
from zmqagents.runtime.serialization import json_text
from zmqagents.runtime.serialization.content_types import JSON, OCTETS
from zmqagents.runtime.serialization.state import version_of
from zmqagents.runtime.serialization.tagged.compiler import simplified
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.records import RecordStore

# -- timeline ------------------------------------------------------------------------------------------------------
# Merges a job's attempts, journal and signals into one timeline.

_EPOCH = datetime.fromtimestamp(0, timezone.utc)
_NOT_FAILURES = ("suspended", "interrupted", "cancelled", "blocked", "late signal")
_WAIT_STATUSES = {"done": "done", "timeout": "timed out", "abandoned": "abandoned"}

TimelineEvent: TypeAlias = "tuple[TimelineEntry, Payload | None]"
_Stored: TypeAlias = "tuple[Entry, Payload | None]"


def timeline_of(job: DurableMessage, history: JobHistory, now_ms: int) -> list[TimelineEvent]:
    """In the order of their start, each with the result of a step or of another job, or a signal's value."""
    cancelled_ms = next((entry.started_ms for entry, _ in history.entries if entry.kind == "cancel"), None)
    until_ms = (cancelled_ms or job.changed_ms) if job.has_outcome else now_ms  # of what has no recorded end
    events: list[TimelineEvent] = [(one, None) for one in _attempts(job, now_ms)]
    if job.status == "cancelled" and job.changed_ms:  # release 0.2.0 records no times
        events += ((one, None) for one in _cancellation(job, cancelled_ms, now_ms))
    children = {entry.path[-1][0]: entry for entry, _ in history.entries if entry.kind == "job"}
    # The job may look at another one many times. Only its latest look is shown.
    looks = {entry.path[-1][0]: (entry, value) for entry, value in history.entries if entry.kind == "result"}
    for entry, value in history.entries:
        key = entry.path[-1][0]
        if entry.kind == "step":
            events.append(_of_step(job, entry, value, until_ms))
        elif entry.is_wait:
            events.append((_of_wait(job, entry, until_ms), None))
        elif entry.kind == "job" or (entry.kind == "result" and key not in children and looks[key][0] is entry):
            row, result = _of_other_job(job, entry, looks.get(key), until_ms)
            if entry.released:
                row.status += ", released"
            events.append((row, result))
    consumed = {entry.signal for entry, _ in history.entries}
    for position, signal in enumerate(history.signals):
        status = "received" if position in consumed else "unread"
        row = _entry("signal", signal.name, signal.sent_ms, status=status)
        if signal.user is not None:
            row.detail = f"{'decided' if signal.approval else 'sent'} by {signal.user.id}:"
        events.append((row, signal.value))
    events.sort(key=lambda event: event[0].started)
    return [(_entry("submitted", job.type_name, job.created_us // 1_000), None), *events]


def _attempts(job: DurableMessage, now_ms: int) -> Iterator[TimelineEntry]:
    for ended in job.history:
        status, detail = (ended.outcome, "") if ended.outcome in _NOT_FAILURES else ("failed", ended.outcome)
        entry = _entry("attempt", f"on {ended.host}", ended.started_ms, ended.ended_ms, status)
        entry.detail = detail
        if ended.started_ms:  # release 0.2.0 records no times
            yield entry
    if job.started_ms and job.state in ("running", "succeeded"):
        ended_ms = now_ms if job.is_running else job.changed_ms
        yield _entry("attempt", f"on {job.host}", job.started_ms, ended_ms, job.state)


def _cancellation(job: DurableMessage, cancelled_ms: int | None, now_ms: int) -> Iterator[TimelineEntry]:
    """``cancelled_ms`` is when the handler has learnt of it, if it has."""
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
        row.status = "failed" if step.released else NOT_RETRIED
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
    if step.released:
        row.status += ", released"
    return row, value if step.outcome == "done" or (step.outcome == "abandoned" and step.has_result) else None


def _of_wait(job: DurableMessage, wait: Entry, until_ms: int) -> TimelineEntry:
    status = _WAIT_STATUSES.get(wait.outcome, "abandoned" if job.has_outcome else "waiting")
    kind = "sleep" if wait.kind == "sleep" else "wait"
    row = _entry(kind, wait.name, wait.started_ms, wait.ended_ms or until_ms, status)
    if status == "waiting" and wait.deadline_ms != NEVER_MS:
        row.deadline = iso_time(wait.deadline_ms)
    return row


def _of_other_job(job: DurableMessage, first: Entry, look: _Stored | None, until_ms: int) -> TimelineEvent:
    """One row for a child's submission and the wait for it, or for the wait for a job that is no child."""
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
    """The class and the text of a stored exception."""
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
    """Such as ``signal 'approval'``."""
    if wait.kind != "job":
        return f"{wait.kind} {wait.name!r}"
    agent, _, job_id = split_key(wait.name)
    return f"job {job_id!r} of {agent}"


def iso_time(time_ms: int) -> str:
    """Milliseconds since 1970 in ISO 8601."""
    return (_EPOCH + timedelta(milliseconds=min(time_ms, NEVER_MS))).isoformat(timespec="milliseconds")


# -- stored --------------------------------------------------------------------------------------------------------

MAX_SCANNED = 2_000  # headers of each kind; some milliseconds of the host's event loop
MAX_LISTED = 20
MAX_NAMED_STEPS = 10  # in a sentence about what runs again
MAX_TIMELINE, MAX_TIMELINE_CHARS = 200, 500  # entries in a response, and the preview of each
MAX_PARSED_BYTES = 4 << 20  # for a preview; parsing more would block the host's event loop

PayloadFormat: TypeAlias = Callable[[Payload], Any]


async def read(store: GroupCommit, request: InspectRequest) -> Inspection:
    """The stored part that the request names."""
    preview = partial(_preview, request.payload_chars)
    if request.job is not None:
        for kind in Kind if store.has_records else ():
            if (message := await MessageStore(store).get(key_of(request.agent, kind, request.job))) is not None:
                brief = partial(_preview, min(request.payload_chars, MAX_TIMELINE_CHARS))
                job = await details_of(store, message, preview, brief=brief, max_entries=MAX_TIMELINE)
                return Inspection(store=store.name, job=job)
        return Inspection(store=store.name)
    if "/" in request.agent:
        return Inspection(store=store.name, stored=await _read_agent(store, request.agent, preview))
    report = StoredReport()
    if store.has_records:
        _add(report, await _scan(report, unfinished(store, request.agent)))
    return Inspection(store=store.name, stored=report)


async def unfinished(store: RecordStore, agent_type: str) -> AsyncIterator[list[DurableMessage]]:
    """The pending messages of a type from all of its queues, a page at a time, without bodies."""
    seen: set[str] = set()  # a job may move between the queues meanwhile
    async for queue in _queues_of(store, agent_type):
        async for page in MessageStore(store).in_queue(queue):
            yield [message for message in page if message.key not in seen]
            seen.update(message.key for message in page)


async def agent_types(store: RecordStore, prefix: str, *, start: str = "") -> AsyncIterator[str]:
    """The types that have messages, from ``start`` on, with one read each: keys are sorted, and "0" follows "/"."""
    after = f"{MESSAGE.prefix}{start}/" if start else ""
    while records := await store.list_records(MESSAGE.of_agents(prefix), after, 1):
        agent_type = records[0].key.removeprefix(MESSAGE.prefix).partition("/")[0]
        yield agent_type
        after = f"{MESSAGE.prefix}{agent_type}0"


async def _queues_of(store: RecordStore, agent_type: str) -> AsyncIterator[str]:
    yield queue_of(agent_type)
    yield blocked_queue_of(agent_type)
    async for markers in by_due_time(store, markers_of(agent_type)):
        for marker in markers:
            yield marker.key


async def _read_agent(store: GroupCommit, agent: str, formatted: PayloadFormat) -> StoredReport:
    report = StoredReport()
    for row in await store.rows(agent, "", 1):
        if row.key == agent and row.value:
            report.state_bytes, report.state_version = len(row.value), version_of(row.value)
            report.state = formatted(("", JSON, row.value))
            report.requests = owners_requests(agent, row.value)
    if store.has_records:
        found = await read_all(MessageStore(store), [kind.of(agent) for kind in APPROVALS])
        report.requests += map(request_summary_of, found)
    report.requests = [_abridged_request(one) for one in report.requests[:MAX_LISTED]]
    messages: list[DurableMessage] = []
    for row in await store.rows(reminder_row_of(agent, ""), "", MAX_LISTED):
        with suppress(msgspec.DecodeError):  # deleted or damaged
            messages.append(reminders.decode(row.value or b"").reminder())
    for kind in Kind if store.has_records else ():
        messages += await _scan(report, MessageStore(store).with_prefix(key_of(agent, kind, "")))
    _add(report, messages)
    return report


class _LatestResponse(Struct):
    requests: list[RequestSummary] = []


class _LatestTurn(Struct):
    response: _LatestResponse


class _TurnFlags(Struct):
    id: str
    stopped: bool = False


class _Transcript(Struct):
    """What this needs of ``conversations/history/transcript.py``, for a reader that has no agent's class."""

    waiting: msgspec.Raw
    latest_turns: list[msgspec.Raw]


class _ConversationState(Struct):
    conversation: _Transcript


def owners_requests(agent: str, state: bytes) -> list[RequestSummary]:
    """The open requests without approvers, if this is the state of a conversation."""
    try:
        transcript = msgspec.json.decode(state, type=_ConversationState).conversation
        if bytes(transcript.waiting) == b"null":
            return []
        requests = msgspec.json.decode(transcript.latest_turns[0], type=_LatestTurn).response.requests
    except (msgspec.DecodeError, IndexError):
        return []
    return [replace(one, agent=agent) for one in requests if one.approvers is None]


def kept_turns(state: bytes) -> set[str]:
    """The ids of the turns that were stopped with ``keep=True``, if this is the state of a conversation."""
    try:
        transcript = msgspec.json.decode(state, type=_ConversationState).conversation
        turns = [msgspec.json.decode(turn, type=_TurnFlags) for turn in transcript.latest_turns]
    except msgspec.DecodeError:
        return set()
    return {turn.id for turn in turns if turn.stopped}


def _abridged_request(request: RequestSummary) -> RequestSummary:
    arguments = json.dumps(request.arguments, ensure_ascii=False)
    shown = request.arguments if len(arguments) <= MAX_TIMELINE_CHARS else abridged(arguments, MAX_TIMELINE_CHARS)
    return replace(request, text=abridged(request.text, MAX_TIMELINE_CHARS), arguments=shown)


def request_summary_of(request: OpenRequest) -> RequestSummary:
    """An item of the inbox, as it is reported."""
    approval = request.approval
    guard = approval.guard
    return RequestSummary(
        id=approval.id,
        kind=approval.kind,
        text=request.content.text,
        tool=request.content.tool,
        arguments=request.content.arguments,
        approvers=guard.group,
        agent=guard.agent,
        job=split_key(approval.job.key)[2] if approval.job is not None and approval.kind == "signal" else None,
        user=None if guard.requester is None else guard.requester.id,
        created=iso_time(opened_ms(approval.id)),
        note=None if request.content.precedent is None else described(request.content.precedent),
    )


async def _scan(report: StoredReport, pages: AsyncIterator[list[DurableMessage]]) -> list[DurableMessage]:
    messages: list[DurableMessage] = []
    async with aclosing(pages):  # type: ignore[type-var]  # an async generator
        async for page in pages:
            if len(messages) >= MAX_SCANNED:
                report.is_complete = False
                break
            messages += page
    return messages


def _add(report: StoredReport, messages: list[DurableMessage]) -> None:
    def rank(one: DurableMessage) -> tuple[int, int]:
        if one.is_pending:
            return ("running", "cancelled", "waiting", "queued").index(one.status), one.created_us
        return (4 if one.dead else 5), -one.created_us

    for kind in Kind:
        if of_kind := sorted((one for one in messages if one.kind is kind), key=rank):
            report.counts[kind.value] = dict(Counter(one.status for one in of_kind))
            report.messages += map(summary_of, of_kind[:MAX_LISTED])


def summary_of(message: DurableMessage) -> MessageSummary:
    """The message's header, as it is reported."""
    due = None if message.due_ms == NEVER_MS else iso_time(message.due_ms)
    waits = ["a host that can handle it"] if message.is_blocked else map(describe_wait, message.waits)
    return MessageSummary(
        agent=message.agent,
        id=message.id,
        kind=message.kind.value,
        message_type=message.type_name,
        state=message.status,
        attempts=message.attempts,
        crashes=message.crashes,
        last_error=message.error,
        submitted=iso_time(message.created_us // 1_000),
        due=None if message.has_outcome else due,
        expires=None if message.is_pending else due,
        dead=message.dead,
        cleaning_up=message.is_cleaning_up,
        every_s=message.every_ms / 1_000 or None,
        cron=None if message.cron is None else message.cron.expression,
        timezone=None if message.cron is None else message.cron.timezone,
        waits_for=", ".join(waits) or None,
        awaited_signals=[wait.name for wait in message.waits if wait.kind == "signal"],
        changed=iso_time(message.changed_ms) if message.changed_ms else None,
        warnings=[WarningReport(one.text, one.is_accepted) for one in message.warnings],
    )


async def details_of(
    store: GroupCommit,
    message: DurableMessage,
    formatted: PayloadFormat,
    *,
    brief: PayloadFormat,
    max_entries: int | None,
) -> JobDetails:
    """The history and payloads of a message that has its body. ``brief`` formats those in the history."""
    details = JobDetails(**asdict(summary_of(message)))
    history = await read_history(store, message) if message.kind is Kind.JOB else JobHistory([], [])
    events = timeline_of(message, history, store.now_ms())
    details.omitted = 0 if max_entries is None else max(len(events) - max_entries, 0)
    for entry, payload in events[details.omitted :]:
        entry.payload = None if payload is None else brief(payload)
        details.timeline.append(entry)
    if message.status == "failed":
        details.rerun_names = _rerun_names([entry for entry, _ in history.entries])
    if message.status in ("failed", "cancelled"):
        details.retry_repeats = await repeated_by_retry(store, message)
    if message.parent is not None:
        agent, _, job_id = split_key(message.parent.key)
        details.parent = agent, job_id
    try:
        body = decode_body(message.body or b"")
    except msgspec.DecodeError:
        details.damaged = formatted(("", OCTETS, message.body or b""))
        return details
    details.sender, details.message = body.sender, formatted(body.message)
    details.result = None if body.result is None else formatted(body.result)
    if body.exception:
        details.traceback = json.loads(body.exception[2] or b"{}").get("traceback")
    if message.status == "failed":
        details.cause = cause_of(details)
    return details


def _rerun_names(entries: list[Entry]) -> list[str]:
    finished = {one.path for one in entries if one.kind == "step" and one.outcome == "done"}
    names = (
        rerun_name_of(one)
        for one in entries
        if one.is_failure and one.kind in ("step", "result")
        if finished.isdisjoint(one.path[:level] for level in range(1, len(one.path)))  # else no replay gets to it
    )
    return list(dict.fromkeys(names))[:MAX_NAMED_STEPS]


async def repeated_by_retry(store: RecordStore, job: DurableMessage) -> Repeats | None:
    """What has had its effect, but is in the part of the journal that ``Retried`` cuts off. None if nothing is."""
    if job.first_outcome is None:
        return None
    entries = [entry for entry, _ in (await read_journal(store, job))[0]]
    cancelled_at = min((one.index for one in entries if one.kind == "cancel"), default=job.entries)
    repeated = [
        one
        for one in entries
        if one.index >= job.first_outcome and (one.kind == "step" or one.is_operation) and not one.is_set_aside
        if one.outcome == "done" or one.is_final or one.has_result
        if max(one.seen[:1], default=-1) < cancelled_at  # only another cancellation repeats the clean-up
    ]
    return Repeats(len(repeated), [label_of(one) for one in repeated[:MAX_NAMED_STEPS]]) if repeated else None


def readable(payload: Payload) -> Any:
    """A ``PayloadFormat``: the JSON value, or else the content type and the bytes in base64."""
    content_type, data = simplified(*payload[1:])
    if content_type.endswith("json"):
        with suppress(ValueError, RecursionError):
            return json.loads(data)
    return {"content_type": content_type, "base64": base64.b64encode(data).decode()}


def _preview(max_chars: int, payload: Payload) -> str | None:
    """As text, since a browser would round large integers."""
    if not max_chars:
        return None
    if len(payload[2]) > MAX_PARSED_BYTES:
        text = payload[2][: max_chars + 1].decode(errors="replace") + " " * max_chars
    else:
        text = json.dumps(readable(payload), indent=2, ensure_ascii=False)
    return printable(abridged(text, max_chars), lines=True)
