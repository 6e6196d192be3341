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

    The job's first attempt begins while the job is only in memory, with version 0. If the attempt can run immediately,
    its first write inserts the job as running. If the attempt has to wait, the scheduler inserts the job as queued.
    ``on_written`` is called when the insert has succeeded or failed, before the attempt continues.

    If the store already has a job with the same key, that job is used instead. If the insert fails, the attempt ends at
    once. An attempt that stayed alive would delay a resubmission of the job, and later jobs would start first.
    """

    def __init__(self, records: MessageStore, job: DurableMessage, on_written: Callable[[Insertion], None]) -> None:
        self.store = records.store
        self.clock = records.clock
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
        """Start the write that inserts the job into the store, and return its future.

        Later calls return the same future. Its result is ``[True]`` if the job was stored, or ``[False]`` if the job's
        key already exists. ``job`` overrides ``self.job``, and ``queue`` overrides the job's default queue in the
        store.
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
        """Set the in-memory flag ``has_returned``.

        This is called after the job's handler returns, before the outcome is committed.
        """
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
        """Read the message ``key`` from the store, or return None if there is no such message.

        The read first waits until the new job's insert has succeeded or failed.
        """
        await self.await_insertion()
        return await self._records.get(key)

    async def swap(self, old: DurableMessage, new: DurableMessage | None) -> Swap:
        """Replace the stored job ``old`` with ``new`` by compare-and-set.

        If the job is not stored yet, insert ``new`` instead. A ``new`` of None deletes the job. The returned ``Swap``
        says whether the write was applied, and holds the job's latest version.
        """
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
