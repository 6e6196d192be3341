"""Saves a write for a job that can start at once: it is inserted as running."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from zmqagents.errors import StoreError
from zmqagents.runtime.durable.message import DurableMessage
from zmqagents.runtime.durable.storage import MessageStore, Swap


class Insertion(MessageStore):
    """The storage for the first attempt at a job that is not stored yet, which has version 0.

    If the attempt gets to its first write in the first step of its task, that write inserts the job. Otherwise it has
    to wait for something, and the submission inserts the job as queued.
    """

    def __init__(self, records: MessageStore, job: DurableMessage) -> None:
        super().__init__(records.store)
        self._records = records
        self._job = job
        self._is_inserting = False
        self._result: Swap | StoreError | None = None
        self._waiters: list[asyncio.Future[None]] = []

    async def stored(self) -> Swap:
        """For the submission, right after it has created the attempt's task. Raises StoreError."""
        asyncio.get_running_loop().call_soon(self._wake_unless_inserting)
        await self._wait()
        return await self._insert_once(self._job)

    async def get(self, key: str) -> DurableMessage | None:
        """See ``Storage``."""
        with suppress(StoreError):
            await self._insert_once(self._job)
        return await self._records.get(key)

    async def swap(self, old: DurableMessage, new: DurableMessage | None) -> Swap:
        """See ``Storage``."""
        if old.version:
            return await self._records.swap(old, new)
        if not self._is_inserting and new is not None:
            return await self._insert_once(new)
        try:
            is_new, queued = await self._insert_once(self._job)
        except StoreError:  # the submitter gets the error; the store decides whether the job exists
            return Swap(False, await self._records.get(old.key))
        return await self._records.swap(queued, new) if is_new and queued is not None else Swap(False, queued)

    async def _insert_once(self, job: DurableMessage) -> Swap:
        if not self._is_inserting:
            self._is_inserting = True
            try:
                self._result = await self._records.insert(job)
            except StoreError as error:
                self._result = error
            finally:
                self._result = self._result or StoreError("the request was interrupted while the job was being stored")
                self._wake()
        while self._result is None:
            await self._wait()
        if isinstance(self._result, StoreError):
            raise self._result
        return self._result

    def _wait(self) -> asyncio.Future[None]:
        self._waiters.append(asyncio.get_running_loop().create_future())
        return self._waiters[-1]

    def _wake_unless_inserting(self) -> None:
        if not self._is_inserting or self._result is not None:
            self._wake()

    def _wake(self) -> None:
        while self._waiters:
            if not (waiter := self._waiters.pop()).done():
                waiter.set_result(None)
