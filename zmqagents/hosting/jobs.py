"""A turn that runs as a job."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from typing import Any, Generic, TypeVar

from zmqagents.runtime.durable.jobs.handle import Job, JobPart, JobStatus

ResponseT = TypeVar("ResponseT")


class TurnJob(Generic[ResponseT]):
    """A handle from ``RemoteAgent.submit`` or ``RemoteAgent.job``: a ``Job`` with the framework's own types."""

    def __init__(self, job: Job, read_part: Callable[[Any], Any], read_response: Callable[[Any], ResponseT]) -> None:
        self._job = job
        self._read_part = read_part
        self._read_response = read_response
        self.id = job.id

    async def parts(self, after: int = 0) -> AsyncIterator[JobPart]:
        """What the agent streams, from the part after number ``after``. Leaving the loop doesn't cancel the turn."""
        async for part in self._job.parts(after):
            yield replace(part, message=self._read_part(part.message))

    async def result(self, timeout_s: float | None = None) -> ResponseT:
        """Wait for the agent's response. Raises as ``Job.result`` does."""
        return self._read_response(await self._job.result(timeout_s))

    async def status(self) -> JobStatus:
        """The turn's state, attempts and last error."""
        return await self._job.status()

    async def cancel(self) -> bool:
        """Cancel the turn and roll it back. Returns False if it has succeeded or failed already."""
        return await self._job.cancel()

    async def retry(self) -> bool:
        """Queue a failed or cancelled turn again. Returns False for any other turn."""
        return await self._job.retry()
