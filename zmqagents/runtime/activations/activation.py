"""The record of one persisted instance: its row version, its running handlers, and what awaits its next commit.

Nothing here accesses the store. ``state_manager.py`` creates activations, commits their states and ends them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar

from autogen_core import Agent

from zmqagents.errors import StateError
from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.runtime.activations.interleaving import EndStep, OtherChanges, OtherHandler, Stepwise
from zmqagents.runtime.serialization.exceptions import LOST_PEER, THE_STORE, mark_unavailable
from zmqagents.state.records import Write

T = TypeVar("T")


@dataclass(slots=True)
class SnapshotRequest:
    """What the next snapshot of an agent is taken for."""

    waiters: list[asyncio.Future[None]] = field(default_factory=list)
    """Handlers that respond once it is committed."""
    outcomes: dict[str, bytes] = field(default_factory=dict)
    """The outcomes of calls that may be retried, by message id. They are committed with the state."""
    writes: dict[str, Write] = field(default_factory=dict)
    """Records that change in the same transaction, by key."""

    def add(self, write: Write) -> None:
        """A second write of a record replaces the first, but keeps its condition and, by default, its body."""
        earlier = self.writes.get(write.key, write)
        record = write.record
        if record is not None and record.body is None and earlier.record is not None:
            record = record._replace(body=earlier.record.body)
        self.writes[write.key] = Write(write.key, earlier.expected, record)

    def committed(self) -> asyncio.Future[None]:
        """A new waiter."""
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.waiters.append(waiter)
        return waiter


@dataclass(slots=True, eq=False)
class Activation:
    """One instance of an agent, and its row in the store."""

    key: AgentKey
    agent: Agent
    version: int
    digest: int | None
    """The hash of the state in the store; None if there is none."""
    every_s: float
    """How long a change may wait to be written; 0 if responses wait for it instead."""
    checked_s: float
    """When the store last confirmed the version."""
    is_pinned: bool = False
    """Whether the instance is the application's own, which may change it at any time."""
    timer: asyncio.TimerHandle | None = None
    """Set while a change waits for ``every_s``."""
    deferred: SnapshotRequest | None = None
    """The outcomes and receipts of changes that wait for ``every_s``."""
    request: SnapshotRequest | None = None
    """Set if another snapshot is needed."""
    saving: SnapshotRequest | None = None
    """Set while a snapshot is being taken or committed."""
    is_locked: bool = False
    """Whether a handler runs that has the agent to itself (``per_agent=1``). Snapshots wait for its end."""
    is_lock_due: bool = False
    """Whether such a handler waits only for the snapshot that others requested before it."""
    other_changes: OtherChanges | None = None
    """Set while that handler may be rolled back alone."""
    other_handlers: list[OtherHandler] = field(default_factory=list)
    """The handlers that run without the lock."""
    handlers_begun: int = 0
    handlers_running: int = 0
    initial_digest: int | None = None
    """The hash of the instance's state before its first job, if that began before it ``was_saved``."""
    was_saved: bool = False
    """Whether ``digest`` is that of a snapshot of this instance. A state may change as it is loaded, or be new."""
    ended: str = ""
    """Why this instance must not be used any more."""
    replaced: bool = False
    """Whether it ended because another process has the agent."""
    discarded: bool = False
    """Whether it ended because its changes were rolled back."""
    in_doubt: bool = False
    """Whether its last commit failed, but may have been applied."""
    store_failed: bool = False
    """Whether it ended because the store was unavailable."""
    unstorable: bool = False
    """Whether it ended because its state can't be serialized, or is too large."""

    @property
    def defers_snapshots(self) -> bool:
        """Whether a snapshot that is requested now may have to wait for the lock's holder."""
        return self.is_locked or self.is_lock_due

    @property
    def solitude(self) -> int | None:
        """For a handler that is running: a value that is the same for as long as no other has run; None if one is."""
        return self.handlers_begun if self.handlers_running == 1 else None

    @property
    def solitude_of_next(self) -> int | None:
        """The same, for a handler that is about to begin."""
        return None if self.handlers_running else self.handlers_begun + 1

    def uncommitted_outcome(self, message_id: str) -> bytes | None:
        """The outcome of a call, if it is still on its way to the store."""
        return next((one.outcomes[message_id] for one in self._uncommitted() if message_id in one.outcomes), None)

    def has_uncommitted_record(self, key: str) -> bool:
        """Whether a write of this record is still on its way to the store."""
        return any(key in one.writes for one in self._uncommitted())

    def begin_snapshot(self) -> SnapshotRequest:
        """Returns all that waits for it. What handlers do from now on needs another one."""
        request = self.saving = self.request or SnapshotRequest()
        if self.deferred is not None:
            request.outcomes |= self.deferred.outcomes
            request.writes |= self.deferred.writes
        self.request = self.deferred = None
        return request

    @property
    def is_stored(self) -> bool:
        """Whether the store has the agent's present state, as far as that can be told without a snapshot."""
        has_unsaved_changes = self.timer is not None or self.other_handlers or any(self._uncommitted())
        return self.was_saved and not self.is_pinned and not has_unsaved_changes

    def commit_error(self) -> StateError:
        """Return the error for a handler that ran, but whose activation ended before its commit was confirmed."""
        result = "whether its state was committed is unknown" if self.in_doubt else "its state was not committed"
        error = StateError(
            f"the handler of {self.key} ran, but {result}: {self.ended}. The agent continues from the state"
            " in the store",
            executed=True,
            committed=None if self.in_doubt else False,
        )
        if self.replaced or self.discarded:  # by another process or handler, so a retry can succeed
            return mark_unavailable(error, LOST_PEER)
        return mark_unavailable(error, THE_STORE) if self.store_failed else error

    async def run_without_lock(self, handler: OtherHandler, work: Coroutine[Any, Any, T]) -> T:
        """Run a handler that doesn't have the lock, so that its changes outlive a rollback of the one that does."""
        self.other_handlers.append(handler)
        try:
            result = await Stepwise(work, partial(self._begin_step, handler))
        except GeneratorExit:  # its event loop is gone
            raise
        except BaseException as error:
            handler.is_cut_off = isinstance(error, asyncio.CancelledError)
            await self._end_without_lock(handler)
            raise
        await self._end_without_lock(handler)
        return result

    def _begin_step(self, handler: OtherHandler) -> EndStep:
        end_step = None if self.other_changes is None else self.other_changes.begin_step(handler)
        handler.has_begun = True
        return end_step

    async def _end_without_lock(self, handler: OtherHandler) -> None:
        try:
            if self.other_changes is not None:
                await self.other_changes.prepare_end(handler)
        finally:
            self.other_handlers.remove(handler)
            if self.other_changes is not None:
                self.other_changes.end(handler)

    def _uncommitted(self) -> Iterator[SnapshotRequest]:
        return filter(None, (self.deferred, self.request, self.saving))
