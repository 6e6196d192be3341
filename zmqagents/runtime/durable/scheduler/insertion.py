"""Stores new jobs. A job that can start at once is inserted as already running, which saves a write."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress

from zmqagents.errors import StoreError
from zmqagents.runtime.durable.core.message import DurableMessage
from zmqagents.runtime.durable.store.storage import MessageStore, Swap, versioned


class Insertion(MessageStore):
    """A ``MessageStore`` wrapper that can store one new job and mark it as running in a single write.

    The first attempt begins with the job only in memory, at version 0. If the attempt has to wait, the scheduler
    inserts the job as queued. ``on_written`` is called when the insert ends, before the attempt continues.

    A stored job with the same key is used instead. A failed insert ends the attempt at once, or it would delay a
    resubmission and let later jobs overtake.
    """

    def __init__(self, records: MessageStore, job: DurableMessage, on_written: Callable[[Insertion], None]) -> None:
        self.store = records.store
        self.clock = records.clock
        self.mailboxes = records.mailboxes
        self.has_index = records.has_index
        self.is_hosted = records.is_hosted
        self._records = records
        self.job = job
        """The job to insert. Once the write has begun, this is the version being written."""
        self._on_written: Callable[[Insertion], None] | None = on_written
        self._write_ended: asyncio.Future[Sequence[bool]] | None = None
        self.is_applied = False
        self.is_scheduled = False
        """Whether this process has scheduled the job. If not, the submitter must notify the agent's home of the job."""
        self.error: StoreError | None = None
        self.has_returned = False
        """Whether the job's handler has returned."""

    def begin(self, job: DurableMessage | None = None, queue: str | None = None) -> asyncio.Future[Sequence[bool]]:
        """Start the insert, once, and return its future: ``[True]`` if stored, ``[False]`` if the key is taken."""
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
        """Note that the handler has returned, before its outcome is committed."""
        self.has_returned = True

    def note_end(self) -> None:
        """Release the job's body, if the store has it."""
        if self.is_applied:
            self.job = self.job.header()

    async def await_insertion(self) -> None:
        """Start inserting the job if needed, and wait until the write has succeeded or failed."""
        with suppress(StoreError):
            await self.begin()

    async def get(self, key: str) -> DurableMessage | None:
        """Read a message, once the new job's insert has ended."""
        await self.await_insertion()
        return await self._records.get(key)

    async def swap(self, old: DurableMessage, new: DurableMessage | None) -> Swap:
        """Replace the job by compare-and-set, or insert ``new`` if the job is not stored yet."""
        if old.version:
            return await self._records.swap(old, new)
        is_reported = bool(await self.report_writes(old, new))  # only the replacement of a stored job does that
        is_first = self._write_ended is None and new is not None and not is_reported
        try:
            [is_applied] = await self.begin(new if is_first else None)
            if not is_applied:  # the key is taken
                return Swap(False, await self._records.get(old.key))
        except StoreError:  # the submitter gets the error
            return Swap(False, None)
        return Swap(True, self.job) if is_first else await self._records.swap(self.job, new)
