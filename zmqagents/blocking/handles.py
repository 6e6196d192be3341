"""The blocking counterparts of ``Stream`` and ``Job``."""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable, Collection, Generator
from contextlib import nullcontext
from typing import Any, Literal, Self, overload

from autogen_core import AgentId

from zmqagents.blocking.runtime_thread import RuntimeThread
from zmqagents.runtime.api.client import Stream, ZmqAgentRuntime
from zmqagents.runtime.api.jobs import Job, JobPart, JobStatus, JobStep
from zmqagents.runtime.api.users import User

_END = object()


class BlockingStream:
    """The parts of a response, from ``BlockingClient.stream``.

    Iterate over it, alone or in a ``with`` block. Leaving the block, or the loop if there is no block, stops the
    handler. A slow reader slows the handler down.
    """

    def __init__(self, connect: Callable[[], RuntimeThread], create: Callable[[ZmqAgentRuntime], Stream]) -> None:
        self._connect = connect  # keeps the client alive
        self._thread = connect()
        self._stream = create(self._thread.runtime)
        self._entered = False
        self._reading = threading.Lock()
        self._parts: Generator[Any] | None = None
        """Outlives a loop, so that the next one gets the parts that were read ahead."""

    def __enter__(self) -> Self:
        self._thread.run(self._stream.__aenter__)
        self._entered = True
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Generator[Any]:
        with nullcontext() if self._entered else self:
            while (part := self._next()) is not _END:
                yield part

    def _next(self) -> Any:
        with self._reading:
            # Only a generator that has yielded is put back: an error ends it, but the stream may have further parts.
            parts = self._parts or self._thread.iterate(self._stream)
            self._parts = None
            part = next(parts, _END)
            if part is not _END:
                self._parts = parts
            return part

    def answer(self) -> Any:
        """Wait for the handler's return value, and discard any unread parts."""
        self._parts = None
        with nullcontext() if self._entered else self:
            return self._thread.run(self._stream.answer)

    def close(self) -> None:
        """Stop the handler if it is still running, without waiting for it."""
        if self._entered:
            self._thread.schedule(lambda: self._stream.__aexit__(None, None, None))


class BlockingJob:
    """A ``Job`` with blocking methods, from ``BlockingClient.submit`` or ``BlockingClient.job``."""

    def __init__(self, connect: Callable[[], RuntimeThread], job: Job) -> None:
        self._connect = connect
        self.agent: AgentId = job.agent
        self.id: str = job.id
        self.listed_status: JobStatus | None = job.listed_status
        self.cursor: str | None = job.cursor

    def __repr__(self) -> str:
        return f"BlockingJob({str(self.agent)!r}, {self.id!r})"

    def status(self) -> JobStatus:
        """Return the job's state, times and last error, and what it waits for."""
        return self._run(Job.status)

    def message(self) -> Any:
        """Return the message that was submitted."""
        return self._run(Job.message)

    def steps(self) -> list[JobStep]:
        """Return the stored steps, in the order in which they finished."""
        return self._run(Job.steps)

    def signal(
        self, name: str, value: Any = None, *, signal_id: str | None = None, user: User | str | None = None
    ) -> None:
        """Store a signal for the job's ``wait_for_signal``, as ``Job.signal`` does.

        Args:
            name: Signals of one name are consumed in the order of their arrival.
            value: What the wait returns.
            signal_id: Makes a repeat harmless.
            user: Who sends it, for a wait with ``approvers``.

        Raises:
            JobFinishedError: The job has succeeded, failed or been cancelled.
        """
        self._run(lambda job: job.signal(name, value, signal_id=signal_id, user=user))

    def result(self, timeout_s: float | None = None) -> Any:
        """Wait for the job to finish, and return the handler's response.

        Args:
            timeout_s: How long to wait. Neither a timeout nor Ctrl-C cancels the job.

        Raises:
            JobCancelledError: The job was cancelled.
            JobFailedError: The job is a dead letter.
            JobBlockedError: The job has been blocked for a minute, because its replay differs. It can still continue.
            JobNotFoundError: There is no such job.
            Exception: Whatever the handler raised in its last attempt.
        """
        return self._run(lambda job: job.result(timeout_s))

    def cancel(self, *, children: bool = False) -> bool:
        """Cancel the job. Its handler gets ``CancelledError``, and may run steps to clean up.

        Args:
            children: Also cancel the jobs that it has submitted, and theirs.

        Returns:
            False if the job has already succeeded or failed.
        """
        return self._run(lambda job: job.cancel(children=children))

    def retry(self, *, from_step: str | tuple[str, int] | None = None, force: bool = False) -> bool:
        """Queue a failed or cancelled job again, or redo any finished job from a step.

        Args:
            from_step: The name of an outermost step, or ``(name, count)``. See ``Job.retry`` for what the job loses.
            force: Allows a retry that discards some finished steps and keeps others, or a redo that does more than run
                steps again, such as that of a succeeded job.

        Returns:
            False if the job is in any other state.
        """
        return self._run(lambda job: job.retry(from_step=from_step, force=force))

    def resume(self, *, rerun: Collection[str] = (), changed: Literal["keep", "run"] | None = None) -> bool:
        """Continue a failed job, or one that is blocked because its replay differs, with its steps, signals and waits.

        Args:
            rerun: The names of failed steps that run again too, although later steps have followed them.
            changed: For a replay that differs: ``"keep"`` lets the stored results stand, and ``"run"`` runs the steps
                that have changed. See ``Job.resume``.

        Returns:
            False if the job is in any other state.

        Raises:
            JobError: Later steps have acted on the failure. The message names them. Or ``rerun`` has a name that is no
                failed step's. Or ``changed`` is given for a job that has failed for another reason.
        """
        return self._run(lambda job: job.resume(rerun=rerun, changed=changed))

    @overload
    def parts(self, after: int = 0, *, with_status: Literal[False] = False) -> Generator[JobPart]: ...
    @overload
    def parts(self, after: int = 0, *, with_status: bool) -> Generator[JobPart | JobStatus]: ...
    def parts(self, after: int = 0, *, with_status: bool = False) -> Generator[JobPart | JobStatus]:
        """Iterate over the parts that the handler sends, as ``Job.parts`` does.

        Args:
            after: The number of the last part already read, to resume after it.
            with_status: Also yield a ``JobStatus`` whenever the job starts to wait, or is due for a retry.
        """
        thread = self._connect()
        yield from thread.iterate(thread.runtime.job(self.agent, self.id).parts(after, with_status=with_status))

    def _run[T](self, method: Callable[[Job], Awaitable[T]]) -> T:
        thread = self._connect()
        return thread.run(lambda: method(thread.runtime.job(self.agent, self.id)))
