"""The handle of a turn that a ``RemoteAgent`` has submitted."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from typing import Any, Generic, TypeVar

from zmqagents.runtime.durable.jobs.handle import Job, JobPart, JobStatus

ResponseT = TypeVar("ResponseT")


def check_runtime(runtime: object) -> None:
    """Raises TypeError unless it is a runtime, or a wrapper of one."""
    if not hasattr(runtime, "send_message"):
        raise TypeError(
            f"RemoteAgent needs a ZmqAgentRuntime, not {type(runtime).__name__}. With a BlockingClient, use its method"
            " conversation(), or pass a string to its call, stream or submit"
        )


class TurnJob(Generic[ResponseT]):
    """A handle from ``RemoteAgent.submit`` or ``RemoteAgent.job``: a ``Job`` with the framework's own types."""

    def __init__(self, job: Job, read_part: Callable[[Any], Any], read_response: Callable[[Any], ResponseT]) -> None:
        self._job = job
        self._read_part = read_part
        self._read_response = read_response
        self.id = job.id

    async def parts(self, after: int = 0) -> AsyncIterator[JobPart]:
        """Iterate over what the agent streams. Leaving the loop doesn't cancel the turn.

        Args:
            after: The number of the last part already read, to resume after it.
        """
        async for part in self._job.parts(after):
            yield replace(part, message=self._read_part(part.message))

    async def result(self, timeout_s: float | None = None) -> ResponseT:
        """Wait for the turn to finish, and return the agent's response.

        Args:
            timeout_s: How long to wait. A timeout doesn't cancel the turn.

        Raises:
            JobCancelledError: The job was cancelled.
            JobFailedError: The job is a dead letter.
            JobNotFoundError: There is no such job.
            Exception: Whatever the handler raised in its last attempt.
        """
        return self._read_response(await self._job.result(timeout_s))

    async def status(self) -> JobStatus:
        """Return the turn's state, attempts and last error."""
        return await self._job.status()

    async def cancel(self) -> bool:
        """Cancel the turn and roll it back.

        Returns:
            False if the turn has already succeeded or failed.
        """
        return await self._job.cancel()

    async def retry(self) -> bool:
        """Queue a failed or cancelled turn again.

        Returns:
            False if the turn is in any other state.
        """
        return await self._job.retry()
