"""Stores, reports, cancels and retries jobs: at their agent's home, or in the caller while the type has no host."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from types import NoneType

from msgspec import Struct

from zmqagents.errors import CallTimeoutError, JobConflictError, SerializationError, StateError
from zmqagents.protocol.wire.frames import Operation
from zmqagents.protocol.wire.ids import AgentKey, NodeId, agent_type_of
from zmqagents.runtime.durable.announcements import Announcements
from zmqagents.runtime.durable.codec import Codec
from zmqagents.runtime.durable.homes import Homes
from zmqagents.runtime.durable.jobs.queries import JobQueries
from zmqagents.runtime.durable.message import (
    Body,
    DurableMessage,
    JobReference,
    Kind,
    Payload,
    RetryPolicy,
    decode_body,
    encode,
    key_of,
    prefix_of,
)
from zmqagents.runtime.durable.scheduler.executor import CANCEL_S, INTERRUPT_JOB
from zmqagents.runtime.durable.scheduler.scheduler import MESSAGE_STORED, Scheduler
from zmqagents.runtime.durable.steps.records import journals_of, not_found
from zmqagents.runtime.durable.storage import MessageStore
from zmqagents.runtime.operations import UNREACHABLE, Operations, OperationSpec

POLL_S = 0.25  # between the retries of a request


class Submission(Struct, omit_defaults=True):
    """The argument of SUBMIT_JOB."""

    agent: AgentKey
    id: str
    body: Body
    in_ms: int
    retry: RetryPolicy
    retention_ms: int
    attempt_timeout_ms: int = 0
    parent: JobReference | None = None


class JobRequest(Struct, omit_defaults=True):
    """The argument of the operations on one job."""

    agent: AgentKey
    id: str
    wait: bool = False
    """Whether to wait a while for the outcome, and include it."""
    nested: bool = False
    """Whether a handler waits for the job."""
    seen: int | None = None
    """With ``wait``, for a reader of parts: also respond if the job is at a host, or no longer has this version."""

    @property
    def key(self) -> str:
        """Of the job's record."""
        return key_of(self.agent, Kind.JOB, self.id)


class JobReport(Struct, omit_defaults=True):
    """The response to JOB_STATUS."""

    job: DurableMessage
    result: Payload | None = None
    exception: tuple[str, str, bytes] | None = None
    host: NodeId = b""
    """For a request with ``seen``: the process at which the job runs, or waits for its turn."""


SUBMIT_JOB = OperationSpec[Submission, None](Operation.SUBMIT_JOB, Submission, NoneType, background=True)
JOB_STATUS = OperationSpec[JobRequest, JobReport](Operation.JOB_STATUS, JobRequest, JobReport, background=True)
CANCEL_JOB = OperationSpec[JobRequest, bool](Operation.CANCEL_JOB, JobRequest, bool, background=True)
RETRY_JOB = OperationSpec[JobRequest, bool](Operation.RETRY_JOB, JobRequest, bool, background=True)


class JobServer:
    """Serves the operations on jobs. ``records`` is None without a store that has them."""

    def __init__(
        self,
        homes: Homes,
        operations: Operations,
        scheduler: Scheduler,
        codec: Codec,
        records: MessageStore | None,
        *,
        announcements: Announcements,
    ) -> None:
        self._announcements = announcements
        self._homes = homes
        self._operations = operations
        self._scheduler = scheduler
        self._codec = codec
        self._optional_records = records
        self._submitted_us = 0
        operations.serve(SUBMIT_JOB, self._submit)
        operations.serve(JOB_STATUS, self._status)
        operations.serve(CANCEL_JOB, self._cancel)
        operations.serve(RETRY_JOB, self._retry)
        operations.serve(MESSAGE_STORED, self._stored_elsewhere)
        JobQueries(operations, scheduler, codec, lambda: self._records)

    @property
    def _records(self) -> MessageStore:
        if self._optional_records is None:
            raise StateError(
                f"{self._homes.node.record.instance_id} has no store for jobs: set `state` (ZMQAGENTS_STATE) to an"
                " SQLite, Redis or PostgreSQL URL in all processes that host the agent's type. A custom store needs the"
                " methods of zmqagents.state.RecordStore"
            )
        return self._optional_records

    async def _submit(self, given: Submission) -> None:
        records, payload = self._records, given.body.message
        if self._scheduler.is_home(given.agent):
            await self._check_readable(given.agent, payload)
        clock_us = self._records.clock.now_us()
        self._submitted_us = max(clock_us, self._submitted_us + 1)  # keeps the order where the clock is coarse
        job = DurableMessage(
            Kind.JOB,
            given.agent,
            given.id,
            type_name=payload[0],
            created_us=self._submitted_us,
            due_ms=clock_us // 1_000 + given.in_ms,
            size_bytes=len(payload[2]),
            retry=given.retry,
            retention_ms=given.retention_ms,
            attempt_timeout_ms=given.attempt_timeout_ms,
            parent=given.parent,
            body=encode(given.body),
        )
        is_new, stored = await self._scheduler.insert(records, job)
        if stored is None:
            raise StateError(f"{job.label} was not stored: its record is damaged, or was being deleted")
        is_repeat = is_new or _is_resubmitted(stored.parent, given.parent)
        if not is_repeat and not self._codec.are_equal(decode_body(stored.body or b"").message, payload):
            raise JobConflictError(f"{job.label} exists with another message: use another job_id")

    async def _check_readable(self, agent: AgentKey, payload: Payload) -> None:
        """The submitter gets the error, instead of an operator a dead letter, unless another release can read it."""
        try:
            self._codec.decode(payload)
        except SerializationError:
            announcements = self._announcements
            if not (
                announcements.is_unhandled(agent, payload[0]) and await announcements.is_expected(agent, payload[0])
            ):
                raise

    async def _stored_elsewhere(self, key: str) -> None:
        if (message := await self._records.get(key)) is not None:
            self._scheduler.written(self._records, message)

    async def _get(self, request: JobRequest) -> DurableMessage:
        job = await self._records.get(request.key)
        if job is None:
            raise not_found(request.key)
        if request.nested and self._scheduler.is_home(job.agent):
            self._scheduler.queue(self._records, agent_type_of(job.agent)).expedite(job)
        return job

    async def _status(self, request: JobRequest) -> JobReport:
        job = await (self._wait(request) if request.wait else self._get(request))
        if request.seen is not None:
            return JobReport(job.header(), host=self._scheduler.host_of(request.key))
        if not request.wait or job.is_pending or job.dead:
            return JobReport(job.header())
        body = decode_body(job.body or b"")
        return JobReport(job.header(), body.result, body.exception)

    async def _wait(self, request: JobRequest) -> DurableMessage:
        scheduler, key = self._scheduler, request.key
        if (recent := scheduler.watchers.recent(key)) is not None:
            return recent
        with scheduler.watchers.watch(request.agent, key, dispatch=request.seen is not None) as ended:
            queue = scheduler.queue(self._records, agent_type_of(request.agent))
            if request.seen is not None or not queue.is_delivering(key):
                job = await self._get(request)
                has_news = request.seen is not None and (job.version != request.seen or scheduler.host_of(key))
                if has_news or not job.is_pending:
                    return job
            latest = await ended
        return latest if latest is not None and latest.body is not None else await self._get(request)

    async def _cancel(self, request: JobRequest) -> bool:
        while (job := await self._get(request)).is_pending:
            await self._interrupt(job)
            applied, latest = await self._records.swap(job, job.cancelled(self._records.clock.now_ms()))
            if applied and latest is not None:
                await self._scheduler.announce(self._records, latest)
        return job.state == "cancelled"

    async def _interrupt(self, job: DurableMessage) -> None:
        if job.state == "running":
            with suppress(CallTimeoutError, *UNREACHABLE):  # its event loop may be blocked
                await self._operations.ask(job.runner, INTERRUPT_JOB, job.key, timeout_s=CANCEL_S + 1)

    async def _retry(self, request: JobRequest) -> bool:
        job = await self._get(request)
        if job.state not in ("failed", "cancelled"):
            return False
        applied, latest = await self._records.swap(job, job.requeued(self._records.clock.now_ms()))
        if latest is not None:
            await self._scheduler.announce(self._records, latest)
        return applied

    async def forget(self, agent: AgentKey, spared: str) -> None:
        """Delete all records of an agent, and stop their handlers, except that of the key ``spared``."""
        running: list[DurableMessage] = []
        async for page in self._records.with_prefix(prefix_of(agent)):
            await self._records.delete(message.key for message in page)
            running += (message for message in page if message.state == "running" and message.key != spared)
            for message in page:
                self._scheduler.invalidate(self._records, message)
        await self._records.delete_all(journals_of(agent))
        await asyncio.gather(*map(self._interrupt, running))


def _is_resubmitted(first: JobReference | None, parent: JobReference | None) -> bool:
    """Whether a later attempt of a job submits its own child again. The first message stands: prompts vary."""
    return first is not None and parent is not None and first.matches(parent) and first.starts < parent.starts
