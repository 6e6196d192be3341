"""Separates the changes of a job that has its agent's turn from those of the handlers that run meanwhile.

An interleaved or re-entrant handler responds before the turn commits. If the job is then suspended, its own changes
must be rolled back, since its replay makes them again, whereas the other handler's must stay. So the state is compared
before and after such a handler, and the difference is applied to the last committed state.

That fails if both have changed the same value. The job then waits without being suspended, which holds its agent's
turn, but loses and repeats nothing. *Rejected:* committing the job's changes too, which would make them twice.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

from autogen_core import Agent

from zmqagents.errors import SerializationError, StoreError
from zmqagents.runtime.activations.persistence import state_of, state_version_of
from zmqagents.runtime.serialization.state import decode_state, encode_state, version_of

_MISSING: Any = object()


class _ConflictError(Exception):
    """The job and another handler have changed the same value."""


class OtherChanges:
    """The changes that other handlers make during one job's turn.

    Args:
        read_committed: Returns the agent's state from before the turn, or None if that is unknown.
        position: Returns a value that changes whenever the job's own code runs, or None if that can't be told.
    """

    def __init__(
        self, agent: Agent, read_committed: Callable[[], Awaitable[bytes | None]], position: Callable[[], int | None]
    ) -> None:
        self._agent = agent
        self._read_committed = read_committed
        self._position = position
        self.state: bytes | None = None
        """The committed state with their changes; None while they have made none."""
        self.is_mixed = False
        """Whether their changes can't be told from the job's."""
        self.has_warned = False
        self.running = 0
        self._lock: asyncio.Lock | None = None
        self._before: bytes | None = None
        self._position_before: int | None = None

    @asynccontextmanager
    async def recording(self) -> AsyncIterator[None]:
        """Surrounds another handler."""
        if not self.running and not self.is_mixed:
            self._before = _snapshot(self._agent)
            self._position_before = self._position()
        self.running += 1
        has_yielded: list[bool] = []
        asyncio.get_running_loop().call_soon(has_yielded.append, True)
        try:
            yield
        finally:
            try:
                await self._add_changes(is_atomic=self.running == 1 and not has_yielded)
            finally:
                self.running -= 1

    async def _add_changes(self, *, is_atomic: bool) -> None:
        if self.is_mixed:
            return
        before = self._before
        after = None if before is None else _snapshot(self._agent)
        position = self._position()
        has_job_paused = is_atomic or (position is not None and position == self._position_before)
        self._before = after  # for the handlers that are still running
        self._position_before = position
        if before is not None and before == after:
            return
        self._lock = self._lock or asyncio.Lock()
        try:
            async with self._lock:
                base = self.state or await self._read_committed()
                version = state_version_of(type(self._agent))
                if base is None or before is None or after is None or not has_job_paused or version_of(base) != version:
                    raise _ConflictError
                self.state = encode_state(_merged(*map(decode_state, (base, before, after))), version)
        except (_ConflictError, SerializationError, StoreError):
            self.is_mixed = True
        except asyncio.CancelledError:
            self.is_mixed = True
            raise


def _snapshot(agent: Agent) -> bytes | None:
    """The agent's state, unless ``save_state`` fails or waits, as it may in the middle of a turn."""
    saving = state_of(agent)
    try:
        saving.send(None)
    except StopIteration as finished:
        state: bytes = finished.value
        return state
    except Exception:  # noqa: BLE001 - the turn's own commit reports it, if it lasts
        return None
    saving.close()
    return None


def _merged(base: Any, before: Any, after: Any) -> Any:
    """``base`` with the difference between the other two."""
    if before == after:
        return base
    if base == before:
        return after
    if all(type(value) is dict for value in (base, before, after)):
        keys = {**base, **before, **after}
        merged = {key: _merged(*(one.get(key, _MISSING) for one in (base, before, after))) for key in keys}
        return {key: value for key, value in merged.items() if value is not _MISSING}
    if all(type(value) is list for value in (base, before, after)) and after[: len(before)] == before:
        return base + after[len(before) :]
    if all(type(value) is set for value in (base, before, after)) and after >= before:
        return base | (after - before)
    raise _ConflictError
