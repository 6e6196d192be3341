"""A turn's access to the journal of its job."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from contextvars import ContextVar
from typing import Any

from zmqagents.conversations.turn import digest_of
from zmqagents.runtime.durable.jobs.steps import MAX_NAME_CHARS, step

StoreStep = Callable[[str, Callable[[], Awaitable[Any]]], Awaitable[Any]]

_discards: ContextVar[list[bool]] = ContextVar("zmqagents_discards")


class _DiscardedError(Exception):
    """Keeps a ``store_step`` function from storing the step."""


class StepStore:
    """A journal of results alone, for the argument ``store_step`` of ``TurnContext``."""

    revision = 0

    def __init__(self, store_step: StoreStep) -> None:
        self._store_step = store_step

    async def step(self, name: str, function: Callable[[], Awaitable[Any]], *, is_tool: bool) -> Any:  # noqa: ARG002
        """Run or replay a step."""

        async def run() -> Any:
            discards: list[bool] = []
            previous = _discards.set(discards)
            try:
                record = await function()
            finally:
                _discards.reset(previous)
            if discards:
                raise _DiscardedError
            return record

        try:
            return await self._store_step(name, run)
        except _DiscardedError:
            return None

    def discard(self) -> None:
        """Store nothing of the running step, except the steps inside it."""
        _discards.get().append(True)

    async def release(self, paths: Iterable[tuple[str, ...]]) -> None:
        """Make these finished steps run again in the next attempt."""

    def add_note(self, note: Any) -> None:
        """Store JSON data with the journal's next write."""

    async def notes(self) -> list[Any]:
        """The notes of earlier attempts."""
        return []

    async def may_be_legacy(self) -> bool:
        """Whether notes can't be stored, or steps are stored already, which release 0.3.0 may have done."""
        return True


class TurnJournal(StepStore):
    """The journal of the running job.

    Args:
        revision: That of the conversation. It is part of each step's name: if a call has overtaken a retry, the stored
            steps were made for another history.
    """

    def __init__(self, revision: int) -> None:
        super().__init__(lambda name, function: step(self.stored_name(name), function))
        self.revision = revision

    def stored_name(self, name: str) -> str:
        """The name of a turn's step in the journal."""
        if len(name) > MAX_NAME_CHARS // 2 or not name.isprintable():
            name = f"{name[:32]!a:.80} {digest_of(name)}"
        return f"{name} @{self.revision}"
