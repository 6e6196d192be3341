"""Jobs as applications see them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timezone
from typing import Any, TypeVar

from autogen_core import AgentId

from zmqagents._text import check_text
from zmqagents.errors import CallTimeoutError, JobCancelledError, JobFailedError
from zmqagents.runtime import validation
from zmqagents.runtime.context import current_deadline_s, running_handler
from zmqagents.runtime.durable.jobs.client import JobClient
from zmqagents.runtime.durable.jobs.server import CANCEL_JOB, JOB_STATUS, POLL_S, RETRY_JOB, JobReport, JobRequest
from zmqagents.runtime.durable.message import State
from zmqagents.runtime.durable.parts import JOB_PARTS, NUMBERS_PER_ATTEMPT, PartsBatch, PartsRequest
from zmqagents.runtime.durable.scheduler.attempt import current_attempt
from zmqagents.runtime.identities import agent_key
from zmqagents.runtime.limits.turns import job_marker
from zmqagents.runtime.operations import UNREACHABLE, OperationSpec

T = TypeVar("T")

FIRST_POLL_S = 0.005  # of a reader of parts, until the job runs
LOOKUP_S = 2.0  # to fetch the outcome of a finished job, however short the timeout is


@dataclass(frozen=True, slots=True)
class JobStatus:
    """A job at one moment. Times are in UTC."""

    state: State
    """``"queued"``, ``"running"``, ``"succeeded"``, ``"failed"`` or ``"cancelled"``."""
    attempts: int
    """Attempts that were started, without those that a graceful stop interrupted."""
    last_error: str | None
    """Why the latest unsuccessful attempt ended."""
    submitted: datetime
    due: datetime | None
    """The earliest start of the next attempt, while the job is queued."""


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


class Job:
    """A handle to a job, from ``runtime.submit`` or ``runtime.job``. Dropping it doesn't affect the job.

    Its methods raise JobNotFoundError if the agent has no job with this id.
    """

    def __init__(self, connect: Callable[[], Awaitable[JobClient]], agent: AgentId, job_id: str) -> None:
        validation.check("job_id", job_id, str, "a string, such as 'report-17'")
        if not job_id:
            raise ValueError("job_id is empty: write a string, such as 'report-17'")
        self._connect = connect
        self._key = check_text("the agent id", agent_key(agent))
        self.agent = agent
        self.id = check_text("the job id", job_id)

    def __repr__(self) -> str:
        return f"Job({self._key!r}, {self.id!r})"

    async def status(self) -> JobStatus:
        """The job's state, attempts and last error."""
        job = (await self._ask(JOB_STATUS)).job
        due = datetime.fromtimestamp(job.due_ms / 1_000, timezone.utc) if job.state == "queued" else None
        submitted = datetime.fromtimestamp(job.created_us / 1_000_000, timezone.utc)
        return JobStatus(job.state, job.attempts, job.error, submitted, due)

    async def cancel(self) -> bool:
        """Cancel the job, and its handler if that runs. Returns False if the job has succeeded or failed already."""
        return await self._ask(CANCEL_JOB)

    async def retry(self) -> bool:
        """Queue a failed or cancelled job again, with all of its retries. Returns False for any other job."""
        return await self._ask(RETRY_JOB)

    async def result(self, timeout_s: float | None = None) -> Any:
        """Wait for the job, across restarts of its hosts and of the store, and return what its handler returned.

        Raises what the handler raised in the last attempt, JobCancelledError, or JobFailedError for a dead letter.
        After ``timeout_s`` it raises CallTimeoutError, and the job goes on. Pass 0 to poll: looking the job up may
        take two seconds, however short the timeout is.
        """
        client = await self._connect()
        now_s = asyncio.get_running_loop().time()
        deadline_s = current_deadline_s(timeout_s, None, now_s)
        try:
            if timeout_s is not None and timeout_s < LOOKUP_S:
                lookup_deadline_s = current_deadline_s(LOOKUP_S, None, now_s)
                request = JobRequest(self._key, self.id, nested=running_handler() is not None)
                if not (await _until(lookup_deadline_s, client.follow(request))).job.is_pending:
                    deadline_s = lookup_deadline_s
            report = await _until(deadline_s, self._as_child(client, self._finished))
        except asyncio.TimeoutError:
            text = f"timed out waiting for job {self.id!r} of {self._key!r}; if it is unfinished, it goes on"
            raise CallTimeoutError(text) from None
        if report.job.state == "cancelled":
            raise JobCancelledError(f"{report.job.label} was cancelled")
        if report.result is not None:
            return client.codec.decode(report.result, response=True)
        if report.exception is not None:
            raise client.codec.decode_error(report.exception)
        raise JobFailedError(f"{report.job.label} is a dead letter: {report.job.error}")

    async def parts(self, after: int = 0) -> AsyncIterator[JobPart]:
        """The parts that the handler sends, from the one after number ``after`` until the job is finished.

        Leaving the loop doesn't cancel the job. If the job doesn't succeed, this ends by raising as ``result`` does.
        """
        validation.check("after", after, int, "the number of the last part that you have, or 0")
        if after < 0:
            raise ValueError(f"after={after}: write the number of the last part that you have, or 0")
        client = await self._connect()
        runner = b""
        while True:
            runner, batch = await self._as_child(client, self._next_parts, runner, after)
            if not batch.parts:
                return
            for number, payload in enumerate(batch.parts, batch.first):
                base = number - number % NUMBERS_PER_ATTEMPT
                message = client.codec.decode(payload, response=True)
                yield JobPart(number, message, 0 < after < base, number - max(after, base) - 1)
                after = number

    async def _next_parts(self, client: JobClient, runner: bytes, after: int) -> tuple[bytes, PartsBatch]:
        """Parts and the process that has them, first asking ``runner``. There are none if the job has succeeded."""
        request = JobRequest(self._key, self.id, nested=running_handler() is not None)
        wanted, pause_s = PartsRequest(request.key, after), 0.0
        job = None
        while True:
            batch = PartsBatch(0, [], ended=not runner)
            with suppress(*UNREACHABLE):
                while not batch.parts and not batch.ended:
                    batch = await client.long_polls.ask(runner, JOB_PARTS, wanted)
            if batch.parts or (job is not None and job.state == "succeeded"):
                return runner, batch
            if job is not None and not job.is_pending:
                await self.result()
            await asyncio.sleep(pause_s)
            pause_s = min(max(2 * pause_s, FIRST_POLL_S), POLL_S)
            job, runner = await client.locate(request, job)

    async def _finished(self, client: JobClient) -> JobReport:
        request = JobRequest(self._key, self.id, wait=True, nested=running_handler() is not None)
        while (report := await client.follow(request)).job.is_pending:
            pass
        return report

    async def _as_child(self, client: JobClient, wait: Callable[..., Awaitable[T]], *arguments: Any) -> T:
        """A handler that waits for this job gives up what the job may need in order to start."""
        if running_handler() is None:
            return await wait(client, *arguments)
        if (parent := current_attempt.get()) is not None:
            parent.leave_quarantine()
        async with client.turns.awaiting_job(job_marker(self._key, self.id)):
            return await wait(client, *arguments)

    async def _ask(self, operation: OperationSpec[JobRequest, T]) -> T:
        return await (await self._connect()).ask(operation, JobRequest(self._key, self.id))


async def _until(deadline_s: float | None, waiting: Awaitable[T]) -> T:
    timeout_s = None if deadline_s is None else deadline_s - asyncio.get_running_loop().time()
    return await asyncio.wait_for(waiting, timeout_s)
