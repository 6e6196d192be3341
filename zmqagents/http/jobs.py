"""A job as a JSON document and as server-sent events: what the routes of agents and of conversations share."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import aclosing
from datetime import datetime
from typing import Any, Literal

from autogen_core import UnknownPayload
from msgspec import UNSET, Struct, UnsetType
from starlette.requests import Request
from starlette.responses import Response

from zmqagents.conversations.client.conversation import SubmittedTurn
from zmqagents.conversations.order import UNFINISHED
from zmqagents.errors import JobNotFoundError
from zmqagents.http.bodies import encode_json, invalid_field
from zmqagents.http.event_stream import EventStream
from zmqagents.http.problems import job_problem
from zmqagents.runtime.api.jobs import Job, JobPart, JobState, JobStatus

LAST_EVENT_ID = "done"
EVENT_ID_PATTERN = f"^([0-9]{{1,18}}|{LAST_EVENT_ID})?$"


class WaitDocument(Struct):
    """Something that a job waits for."""

    kind: Literal["signal", "sleep", "job"]
    name: str | None
    """The name of the signal or sleep. None for a job, which may belong to an agent that is not served."""
    deadline: datetime | None


class JobDocument(Struct):
    """A job or a turn. It has a response if it has succeeded, and an error if it has failed or was cancelled."""

    id: str
    state: JobState
    attempts: int
    submitted: datetime
    updated: datetime
    waiting_for: list[WaitDocument]
    blocked: Literal[True] | UnsetType = UNSET
    """Set while a queued job waits for an operator or a deploy, because its replay differs."""
    response: Any = UNSET
    error: dict[str, Any] | UnsetType = UNSET

    def outcome(self) -> tuple[Any, dict[str, Any] | None]:
        """Return the response and the error, with None for what it lacks."""
        return None if self.response is UNSET else self.response, None if self.error is UNSET else self.error


def summary_of(job_id: str, status: JobStatus) -> JobDocument:
    """Return the document without the outcome."""
    waits = [
        WaitDocument(wait.kind, None if wait.kind == "job" else wait.name, wait.deadline) for wait in status.waiting_for
    ]
    document = JobDocument(
        job_id, status.state, status.attempts, status.submitted, status.updated or status.submitted, waits
    )
    if status.state == "queued" and status.difference is not None:  # its text is for operators
        document.blocked = True
    return document


async def state_of(job: Job | SubmittedTurn) -> JobState | None:
    """Return the state of a job or a turn; None if there is no such job."""
    try:
        return (await job.status()).state
    except JobNotFoundError:
        return None


async def document_of(job: Job, read: Callable[[Job, UnknownPayload], Awaitable[Any]]) -> JobDocument:
    """Return the job's document with its outcome. ``read`` converts its result."""
    status, result = await job.raw()._outcome()  # noqa: SLF001
    document = summary_of(job.id, status)
    if isinstance(result, Exception):
        document.error = job_problem(result, job, status).document()
    elif result is not None:
        document.response = await read(job, result)
    return document


async def follow(job: Job, after: int = 0) -> AsyncGenerator[Iterator[JobPart] | JobStatus]:
    """Yield a job's statuses and batches of its raw parts, until it has ended in any way.

    Raises only if it can't be followed. A blocked job is followed on, or its client would reconnect again and again.
    """
    try:
        async with aclosing(job.raw()._batches(after, with_status=True, until_blocked=False)) as items:  # noqa: SLF001
            async for item in items:
                yield item
    except Exception:
        if (await job.status()).state in UNFINISHED:
            raise


def event(name: str, data: Any, event_id: int | str | None = None) -> bytes:
    """Return a named server-sent event with JSON data."""
    head = f"event: {name}\n" if event_id is None else f"id: {event_id}\nevent: {name}\n"
    return b"%bdata: %b\n\n" % (head.encode(), encode_json(data))


async def job_events(
    request: Request,
    job: Job,
    encode_part: Callable[[UnknownPayload], tuple[str, Any] | None],
    finish: Callable[[], Awaitable[JobDocument]],
) -> Response:
    """Return the job's stream from the request's Last-Event-ID on. ``encode_part`` gives an event's name and data."""
    last_id = request.headers.get("last-event-id") or "0"
    if last_id != LAST_EVENT_ID and not (last_id.isascii() and last_id.isdigit() and len(last_id) <= 18):
        raise invalid_field("Last-Event-ID", "send the id of the last event that you have received")
    first = await finish()
    if last_id == LAST_EVENT_ID:
        return Response(status_code=204)  # stops an EventSource from reconnecting

    def events_of(parts: Iterator[JobPart]) -> bytes:
        """Join the events of a batch, since a write costs several times as much as an event."""
        events = []
        for part in parts:
            if part.restarted:
                events.append(event("restart", {}))
            if part.missed:
                events.append(event("gap", {"missed": part.missed}))
            if (encoded := encode_part(part.message)) is not None:
                events.append(event(*encoded, part.number))
        return b"".join(events)

    async def events() -> AsyncGenerator[bytes]:
        try:
            async with aclosing(follow(job, int(last_id))) as items:
                async for item in items:
                    yield event("status", summary_of(job.id, item)) if isinstance(item, JobStatus) else events_of(item)
        except LookupError:
            if first.state in UNFINISHED:  # else it is a turn that has outlived its job
                raise
        yield event("done", await finish() if first.state in UNFINISHED else first, LAST_EVENT_ID)

    return EventStream(events())
