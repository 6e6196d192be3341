"""Reads an agent's state size, jobs and reminders from a store, for a host or directly for the command line.

Every function raises StoreError if the store fails. Reads are bounded: an agent may have a million jobs.
"""

from __future__ import annotations

import base64
import json
import re
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, suppress
from functools import partial
from typing import Any, TypeAlias

import msgspec
from msgspec.structs import asdict, replace

from zmqagents._text import abridged, printable
from zmqagents.runtime.durable.core.entries import Entry, label_of, rerun_name_of
from zmqagents.runtime.durable.core.message import NEVER_MS, DurableMessage, Kind, Payload
from zmqagents.runtime.durable.core.redo import finished_work
from zmqagents.runtime.durable.store import reminder_rows
from zmqagents.runtime.durable.store.approvals import OpenRequest, described, outcome_of, read_all
from zmqagents.runtime.durable.store.journal_records import JobHistory, difference_of, read_history
from zmqagents.runtime.durable.store.redo import read_retry_cut
from zmqagents.runtime.durable.store.storage import MessageStore, body_of, by_due_time
from zmqagents.runtime.inspection.cause import cause_of
from zmqagents.runtime.inspection.readers import GraphWrites, turns
from zmqagents.runtime.inspection.reports import (
    Inspection,
    InspectRequest,
    JobDetails,
    MessageSummary,
    Repeats,
    RequestSummary,
    StoredReport,
    WarningReport,
)
from zmqagents.runtime.inspection.runs import add_contents
from zmqagents.runtime.inspection.timeline import describe_wait, iso_time, timeline_of
from zmqagents.runtime.schema import (
    APPROVALS,
    MESSAGE,
    blocked_queue_of,
    key_of,
    markers_of,
    queue_of,
    reminder_row_of,
    split_key,
)
from zmqagents.runtime.serialization.content_types import JSON, OCTETS
from zmqagents.runtime.serialization.foreign_json import parse_exactly
from zmqagents.runtime.serialization.state import version_of
from zmqagents.runtime.serialization.tagged.compiler import simplified
from zmqagents.state.damage import DamagedRecordError, decode_stored
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.records import RecordStore
from zmqagents.state.store import read_value

MAX_SCANNED = 2_000  # headers of each kind; some milliseconds of the host's event loop
MAX_LISTED = 20
MAX_NAMED_STEPS = 10  # in a sentence about what runs again
MAX_TIMELINE, MAX_TIMELINE_CHARS = 200, 4_000  # entries in a response, and the preview of each
MAX_REQUEST_CHARS = 500
MAX_PARSED_BYTES = 4 << 20  # for a preview; parsing more would block the host's event loop

_BASE64 = re.compile(r'(?<="content": ")[A-Za-z0-9+/]{1000,}=*(?=")')  # a file, which would crowd out all else

PayloadFormat: TypeAlias = Callable[[Payload], Any]


async def read(store: GroupCommit, request: InspectRequest) -> Inspection:
    """Read the agent, type or job that a request names."""
    preview = partial(_preview, readable, request.payload_chars)
    if request.job is not None:
        for kind in Kind if store.has_records else ():
            if (message := await MessageStore(store).get(key_of(request.agent, kind, request.job))) is not None:
                brief = partial(_preview, expanded, min(request.payload_chars, MAX_TIMELINE_CHARS))
                job = await details_of(store, message, preview, brief=brief, max_entries=MAX_TIMELINE)
                return Inspection(store=store.name, job=job)
        return Inspection(store=store.name)
    report = StoredReport()
    if "/" in request.agent:
        messages = await _read_agent(store, report, request.agent, preview)
    else:
        messages = await _scan(report, unfinished(store, request.agent)) if store.has_records else []
    await _add(store, report, messages, with_previews=request.payload_chars > 0)
    return Inspection(store=store.name, stored=report)


async def unfinished(store: RecordStore, agent_type: str) -> AsyncIterator[list[DurableMessage]]:
    """Yield the pending messages of a type from all of its queues, a page at a time, without bodies."""
    seen: set[str] = set()  # a job may move between the queues meanwhile
    async for queue in _queues_of(store, agent_type):
        async for page in MessageStore(store).in_queue(queue):
            yield [message for message in page if message.key not in seen]
            seen.update(message.key for message in page)


async def agent_types(store: RecordStore, prefix: str, *, start: str = "") -> AsyncIterator[str]:
    """Yield the types that have messages, from ``start`` on.

    Each takes one read, since keys are sorted, and "0" follows "/".
    """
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


async def _read_agent(
    store: GroupCommit, report: StoredReport, agent: str, formatted: PayloadFormat
) -> list[DurableMessage]:
    """Add the agent's state and requests to the report, and return its messages."""
    if state := await read_value(store, agent):
        report.state_bytes, report.state_version = len(state), version_of(state)
        report.state = formatted(("", JSON, state))
        report.requests = turns.owners_requests(agent, state)
    if store.has_records:
        found = await read_all(MessageStore(store), [kind.of(agent) for kind in APPROVALS])
        report.requests += map(request_summary_of, found)
    report.requests = [_abridged_request(request) for request in report.requests[:MAX_LISTED]]
    rows = await store.rows(reminder_row_of(agent, ""), "", MAX_LISTED)
    messages = [*filter(None, map(reminder_rows.reminder_in, rows))]
    for kind in Kind if store.has_records else ():
        messages += await _scan(report, MessageStore(store).with_prefix(key_of(agent, kind, "")))
    return messages


def _abridged_request(request: RequestSummary) -> RequestSummary:
    arguments = json.dumps(request.arguments, ensure_ascii=False)
    shown = request.arguments if len(arguments) <= MAX_REQUEST_CHARS else abridged(arguments, MAX_REQUEST_CHARS)
    return replace(request, text=abridged(request.text, MAX_REQUEST_CHARS), arguments=shown)


async def list_requests(store: RecordStore, prefix: str = "") -> list[RequestSummary]:
    """Return the open requests that have approvers, of the agents whose ids have this prefix, oldest first."""
    found = await read_all(MessageStore(store), [kind.of_agents(prefix) for kind in APPROVALS])
    return list(map(request_summary_of, found))


def request_summary_of(request: OpenRequest) -> RequestSummary:
    """Convert an item of the inbox to its report."""
    approval = request.approval
    guard = approval.guard
    return RequestSummary(
        id=approval.id,
        id_in_conversation=msgspec.UNSET if approval.kind == "signal" else approval.name,
        kind=approval.kind,
        text=request.content.text,
        tool=request.content.tool,
        arguments=request.content.arguments,
        has_explicit_arguments=request.has_explicit_arguments,
        approvers=guard.group,
        agent=guard.agent,
        job=approval.job.job_id if approval.job is not None and approval.kind == "signal" else None,
        user=None if guard.requester is None else guard.requester.id,
        created=iso_time(approval.created_ms),
        note=_note_on(request),
        decided=None if approval.verdict is None else iso_time(approval.verdict.decided_ms),
    )


def _note_on(request: OpenRequest) -> str | None:
    """Return what the next approver must know of an open request that has been decided before."""
    if request.content.used_decision is not None:
        return f"{described(request.content.used_decision)}; one that has failed runs again, although it may have acted"
    verdict = request.approval.verdict
    if verdict is None or outcome_of(request.approval.kind, request.content.answer) != "approved":
        return None
    return f"{verdict.user!r} has approved this, but that turn did not finish: the tool may have acted"


async def _scan(report: StoredReport, pages: AsyncIterator[list[DurableMessage]]) -> list[DurableMessage]:
    messages: list[DurableMessage] = []
    async with aclosing(pages):  # type: ignore[type-var]  # an async generator
        async for page in pages:
            if len(messages) >= MAX_SCANNED:
                report.is_complete = False
                break
            messages += page
    return messages


async def _add(
    store: GroupCommit, report: StoredReport, messages: list[DurableMessage], *, with_previews: bool
) -> None:
    def rank(message: DurableMessage) -> tuple[int, int]:
        if message.is_pending:
            return ("running", "cancelled", "waiting", "queued").index(message.status), message.created_us
        return (4 if message.dead else 5), -message.created_us

    for kind in Kind:
        if of_kind := sorted((header for header in messages if header.kind is kind), key=rank):
            report.counts[kind.value] = dict(Counter(header.status for header in of_kind))
            for message in of_kind[:MAX_LISTED]:
                report.messages.append(summary_of(message))
                if kind is Kind.JOB:
                    await add_contents(store, message, report.messages[-1], with_preview=with_previews)


def summary_of(message: DurableMessage) -> MessageSummary:
    """Convert a message's header to its report."""
    due_ms = message.shown_due_ms
    due = None if due_ms == NEVER_MS else iso_time(due_ms)
    waits = list(map(describe_wait, message.waits))
    if message.is_blocked:
        waits = ["code that matches, or an operator" if message.is_stopped else "a host that can handle it"]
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
        difference=difference_of(message),
        warnings=[WarningReport(warning.text, warning.is_accepted) for warning in message.warnings],
    )


def readable(payload: Payload) -> Any:
    """Return a payload's JSON value, or else its content type and its bytes in base64."""
    content_type, data = simplified(*payload[1:])
    if content_type.endswith("json"):
        with suppress(ValueError, RecursionError):
            return parse_exactly(data)
    return {"content_type": content_type, "base64": base64.b64encode(data).decode()}


def expanded(payload: Payload) -> Any:
    """Return a payload as ``readable`` does, with strings of JSON parsed too.

    Adapters store responses as such strings, and models send arguments in them.
    """

    def expand(value: Any) -> Any:
        if isinstance(value, str) and value.startswith(("{", "[")):
            with suppress(msgspec.DecodeError, ValueError, RecursionError):
                return expand(msgspec.json.decode(value))
        if isinstance(value, dict):
            return {name: expand(member) for name, member in value.items()}
        return [*map(expand, value)] if isinstance(value, list) else value

    return expand(readable(payload))


async def expanded_job(store: GroupCommit, agent: str, job_id: str) -> JobDetails | None:
    """Return a job with its steps' payloads ``expanded``, and without the awaited signals that approvers send."""
    records = MessageStore(store)
    if (message := await records.get(key_of(agent, Kind.JOB, job_id))) is None:
        return None
    job = await details_of(store, message, brief=expanded)
    approvals = [request.approval for request in await read_all(records, [kind.of_agents("") for kind in APPROVALS])]
    guarded = {approval.name for approval in approvals if approval.job is not None and approval.job.key == message.key}
    job.awaited_signals = [name for name in job.awaited_signals if name not in guarded]
    return job


async def details_of(
    store: GroupCommit,
    message: DurableMessage,
    formatted: PayloadFormat = readable,
    *,
    brief: PayloadFormat = readable,
    max_entries: int | None = None,
) -> JobDetails:
    """Return the history and payloads of a message that has its body. ``brief`` formats those in the history."""
    details = JobDetails(**asdict(summary_of(message)))
    history = JobHistory([], [])
    if message.kind is Kind.JOB:
        with suppress(DamagedRecordError):  # an operator must still see the job, and why it has failed
            history = await read_history(store, message)
    events = timeline_of(message, history, store.now_ms())
    details.omitted = 0 if max_entries is None else max(len(events) - max_entries, 0)
    await add_contents(store, message, details, with_preview=False)
    if history.notes and details.usage is msgspec.UNSET:  # a list doesn't read the journal of a job that is no turn
        details.usage = turns.usage_in(history.notes)
    writes = GraphWrites(history.notes)
    for entry, result in events[details.omitted :]:
        payload = result and (writes.of(entry.name) or result)  # a failed run of the same node has neither
        entry.payload = None if payload is None else brief(payload)
        details.timeline.append(entry)
    if message.status == "failed" or message.is_stopped:
        details.rerun_names = _rerun_names([entry for entry, _ in history.entries])
    if message.status in ("failed", "cancelled"):
        cut = await read_retry_cut(store, message)
        details.retry_repeats = repeats_in(cut.discarded)
        details.retry_risk = cut.risk or None
    if message.parent is not None:
        agent, _, job_id = split_key(message.parent.key)
        details.parent = agent, job_id
    body = body_of(message)
    if body is None:
        details.damaged = formatted(("", OCTETS, message.body or b""))
        return details
    details.sender, details.message = body.sender, formatted(body.message)
    details.result = None if body.result is None else formatted(body.result)
    if body.exception:
        detail = decode_stored(message.key, json.loads, body.exception[2] or b"{}")
        details.traceback = detail.get("traceback") if isinstance(detail, dict) else None
    if message.status == "failed":
        details.cause = cause_of(details)
    return details


def _rerun_names(entries: list[Entry]) -> list[str]:
    finished = {entry.path for entry in entries if entry.kind == "step" and entry.outcome == "done"}
    names = (
        rerun_name_of(entry)
        for entry in entries
        if entry.is_failure and entry.kind in ("step", "result")
        if finished.isdisjoint(entry.path[:level] for level in range(1, len(entry.path)))  # else no replay gets to it
    )
    return list(dict.fromkeys(names))[:MAX_NAMED_STEPS]


def repeats_in(discarded: list[Entry]) -> Repeats | None:
    """Summarize the discarded journal entries that have had their effect. Returns None if none has."""
    repeated = finished_work(discarded)
    return Repeats(len(repeated), [label_of(entry) for entry in repeated[:MAX_NAMED_STEPS]]) if repeated else None


def _preview(decode: PayloadFormat, max_chars: int, payload: Payload) -> str | None:
    """Return a shortened payload as text, since browsers round large integers. Returns None if ``max_chars`` is 0."""
    if not max_chars:
        return None
    if len(payload[2]) > MAX_PARSED_BYTES:
        text = payload[2][: max_chars + 1].decode(errors="replace") + " " * max_chars
    else:
        text = _BASE64.sub("(Base64)", json.dumps(decode(payload), indent=2, ensure_ascii=False))
    return printable(abridged(text, max_chars), lines=True)
