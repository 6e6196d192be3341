"""Reads an agent's state size, jobs and reminders from a store, for a host or directly for the command line.

Every function raises StoreError if the store fails. Reads are bounded: an agent may have a million jobs.
"""

from __future__ import annotations

import base64
import json
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, suppress
from datetime import datetime, timedelta, timezone
from typing import Any, TypeAlias

import msgspec
from msgspec.structs import asdict

from zmqagents._text import abridged, printable
from zmqagents.runtime.durable.message import (
    DurableMessage,
    Kind,
    Payload,
    decode_body,
    key_of,
    queue_of,
)
from zmqagents.runtime.durable.reminders import rows as reminder_rows
from zmqagents.runtime.durable.scheduler.backlogs import markers_of
from zmqagents.runtime.durable.storage import PAGE, START, MessageStore
from zmqagents.runtime.inspection.reports import (
    Inspection,
    InspectRequest,
    JobDetails,
    MessageSummary,
    StoredReport,
    TimelineEntry,
)
from zmqagents.runtime.serialization.content_types import JSON, OCTETS
from zmqagents.runtime.serialization.tagged.document import simplified
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.records import RecordStore

MAX_SCANNED = 2_000  # headers of each kind; some milliseconds of the host's event loop
MAX_LISTED = 20
MAX_PARSED_BYTES = 4 << 20  # for a preview; parsing more would block the host's event loop

_EPOCH = datetime.fromtimestamp(0, timezone.utc)

PayloadFormat: TypeAlias = Callable[[Payload], Any]


async def read(store: GroupCommit, request: InspectRequest) -> Inspection:
    """The stored part that the request names."""

    def preview(payload: Payload) -> str | None:
        return _preview(payload, request.payload_chars) if request.payload_chars else None

    if request.job is not None:
        for kind in Kind if store.has_records else ():
            if (message := await MessageStore(store).get(key_of(request.agent, kind, request.job))) is not None:
                return Inspection(store=store.name, job=details_of(message, preview))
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


async def _queues_of(store: RecordStore, agent_type: str) -> AsyncIterator[str]:
    yield queue_of(agent_type)
    after = START
    while markers := await store.queued_records(markers_of(agent_type), after, PAGE):
        for marker in markers:
            yield marker.key
        after = markers[-1].due_ms, markers[-1].key


async def _read_agent(store: GroupCommit, agent: str, formatted: PayloadFormat) -> StoredReport:
    report = StoredReport()
    for row in await store.rows(agent, "", 1):
        if row.key == agent and row.value:
            report.state_bytes, report.state = len(row.value), formatted(("", JSON, row.value))
    messages: list[DurableMessage] = []
    for row in await store.rows(reminder_rows.key_of(agent, ""), "", MAX_LISTED):
        with suppress(msgspec.DecodeError):  # deleted or damaged
            messages.append(reminder_rows.decode(row.value or b"").reminder())
    for kind in Kind if store.has_records else ():
        messages += await _scan(report, MessageStore(store).with_prefix(key_of(agent, kind, "")))
    _add(report, messages)
    return report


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
            return (1 if one.state == "queued" else 0), one.due_ms * 1_000 + one.created_us % 1_000
        return (2 if one.dead else 3), -one.created_us

    for kind in Kind:
        if of_kind := sorted((one for one in messages if one.kind is kind), key=rank):
            report.counts[kind.value] = dict(Counter(one.state for one in of_kind))
            report.messages += map(summary_of, of_kind[:MAX_LISTED])


def summary_of(message: DurableMessage) -> MessageSummary:
    """The message's header, as it is reported."""
    due = iso_time(message.due_ms)
    return MessageSummary(
        agent=message.agent,
        id=message.id,
        kind=message.kind.value,
        message_type=message.type_name,
        state=message.state,
        attempts=message.attempts,
        crashes=message.crashes,
        last_error=message.error,
        submitted=iso_time(message.created_us // 1_000),
        due=due if message.is_pending else None,
        expires=None if message.is_pending else due,
        dead=message.dead,
        every_s=message.every_ms / 1_000 or None,
    )


def details_of(message: DurableMessage, formatted: PayloadFormat) -> JobDetails:
    """The history and the payloads of a message that was read with its body."""
    details = JobDetails(**asdict(summary_of(message)))
    details.timeline = [TimelineEntry(kind="submitted", name=message.type_name, started=details.submitted)]
    try:
        body = decode_body(message.body or b"")
    except msgspec.DecodeError:
        details.damaged = formatted(("", OCTETS, message.body or b""))
        return details
    details.sender, details.message = body.sender, formatted(body.message)
    details.result = None if body.result is None else formatted(body.result)
    if body.exception:
        details.traceback = json.loads(body.exception[2] or b"{}").get("traceback")
    return details


def readable(payload: Payload) -> Any:
    """A ``PayloadFormat``: the JSON value, or else the content type and the bytes in base64."""
    content_type, data = simplified(*payload[1:])
    if content_type.endswith("json"):
        with suppress(ValueError, RecursionError):
            return json.loads(data)
    return {"content_type": content_type, "base64": base64.b64encode(data).decode()}


def _preview(payload: Payload, max_chars: int) -> str:
    """As text, since a browser would round large integers."""
    if len(payload[2]) > MAX_PARSED_BYTES:
        text = payload[2][: max_chars + 1].decode(errors="replace") + " " * max_chars
    else:
        text = json.dumps(readable(payload), indent=2, ensure_ascii=False)
    return printable(abridged(text, max_chars), lines=True)


def iso_time(time_ms: int) -> str:
    """Milliseconds since 1970 in ISO 8601."""
    return (_EPOCH + timedelta(milliseconds=min(time_ms, reminder_rows.LATEST_MS))).isoformat(timespec="milliseconds")
