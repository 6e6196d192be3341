"""Stores new jobs. A job that can start at once is inserted as already running, which saves a write."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress

from zmqagents.errors import StoreError
from zmqagents.runtime.durable.core.message import DurableMessage
from zmqagents.runtime.durable.store.storage import MessageStore, Swap, versioned


class Insertion(MessageStore):
    """A ``MessageStore`` that lets a new job's first attempt begin before the job is stored, which saves a write.

    If the attempt records its start without waiting for anything, that write inserts the job. Otherwise the scheduler
    inserts the job as queued. Until then, the job has version 0. ``on_written`` is called when the write has ended,
    before the attempt continues.

    If the insertion fails, the attempt ends at once or never begins, so that it can't delay a resubmission of the job
    behind later jobs. If the store already has a job with this key, that job takes the new job's place.
    """

    def __init__(self, records: MessageStore, job: DurableMessage, on_written: Callable[[Insertion], None]) -> None:
        self.store = records.store
        self.clock = records.clock
        self.has_index = records.has_index
        self._records = records
        self.job = job
        """The job to insert. Once the write has begun, this is the version being written."""
        self._on_written: Callable[[Insertion], None] | None = on_written
        self._write_ended: asyncio.Future[Sequence[bool]] | None = None
        self.is_applied = False
        self.is_scheduled = False
        """Whether this process has scheduled the job. If not, the caller must tell the home once the job is stored."""
        self.error: StoreError | None = None
        self.has_returned = False
        """Whether the job's handler has returned."""

    def begin(self, job: DurableMessage | None = None, queue: str | None = None) -> asyncio.Future[Sequence[bool]]:
        """Start inserting the job, unless that has begun, and return a future for whether the write was applied.

        ``job`` overrides the state to insert, and ``queue`` the stored queue to insert it into.
        """
        if self._write_ended is None:
            self.job = versioned(job or self.job)
            self._write_ended = self._records.insert_job(self.job, queue)
            self._write_ended.add_done_callback(self._written)
        return self._write_ended

    def _written(self, write: asyncio.Future[Sequence[bool]]) -> None:
        try:
            [self.is_applied] = write.result()
        except StoreError as error:
            self.error = error
        except asyncio.CancelledError:  # together with the attempt, at a stop
            self.error = StoreError("the request was interrupted while the job was being stored")
        self.has_rejected = not self.is_applied
        on_written, self._on_written = self._on_written, None  # it holds the submission, and the job may run for hours
        if on_written is not None:
            on_written(self)

    def note_return(self) -> None:
        """Record that the job's handler has returned, and that its outcome is about to be committed."""
        self.has_returned = True

    async def await_insertion(self) -> None:
        """Start inserting the job if needed, and wait until the write has succeeded or failed."""
        with suppress(StoreError):
            await self.begin()

    async def get(self, key: str) -> DurableMessage | None:
        """Wait for the insertion to end, then read a message from the store. Return None if it doesn't exist."""
        await self.await_insertion()
        return await self._records.get(key)

    async def swap(self, old: DurableMessage, new: DurableMessage | None) -> Swap:
        """Replace ``old`` with ``new`` by compare-and-set.

        If the job's insertion has not begun, insert ``new`` instead.
        """
        if old.version:
            return await self._records.swap(old, new)
        is_first = self._write_ended is None and new is not None
        try:
            [is_applied] = await self.begin(new)
            if not is_applied:  # the key is taken
                return Swap(False, await self._records.get(old.key))
        except StoreError:  # the submitter gets the error
            return Swap(False, None)
        return Swap(True, self.job) if is_first else await self._records.swap(self.job, new)
