"""Tracks the steps of a handler that is no job, so that a reminder's or stored event's retry doesn't repeat them.

Only a job stores its steps. Any other handler starts from the top when it is retried, so it becomes a dead letter
instead if it fails after a step. A crash, a stop or a lost commit still runs it again: the handler has not failed then.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager


class UnstoredSteps:
    """The steps that one handler and its tasks have taken."""

    def __init__(self) -> None:
        self._repeated = ""
        """Describes the first work that a retry would repeat."""
        self._running: list[str] = []
        self._is_closed = False
        self.failure: BaseException | None = None
        """What the handler has raised. The error of a failed commit replaces that in its outcome."""

    @contextmanager
    def taking(self, name: str) -> Iterator[None]:
        """Track the step that the block runs. Raises CancelledError after ``close``."""
        if self._is_closed:
            raise asyncio.CancelledError
        self._running.append(name)
        try:
            yield
        finally:
            self._running.remove(name)
        self._repeated = self._repeated or f"step {name!r:.60}, which has finished"

    def begin_function(self, name: str) -> None:
        """Count a ``recorded`` function from its start, since nothing sees its calls. Raises as ``taking`` does."""
        if self._is_closed:
            raise asyncio.CancelledError
        self._repeated = self._repeated or f"the model and tool calls of recorded({name!r:.60})"

    def close(self) -> None:
        """Refuse the steps of the tasks that a failed handler has left behind, since its retry takes them."""
        self._is_closed = True

    def reason_not_to_retry(self) -> str:
        """Return the text for the dead letter of a handler that has failed; empty if a retry would repeat no step."""
        if self._repeated:
            repeated = self._repeated
        elif self._running:  # ``gather`` raises at the first failure, and lets its other steps finish
            repeated = f"step {self._running[0]!r:.60}, which was still running"
        else:
            return ""
        return (
            f"a retry would repeat {repeated}. Only a job stores its steps, so use"
            " runtime.submit(work, self.id, job_id=ctx.message_id)"
        )
