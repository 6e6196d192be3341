"""Saves a write for a job that can start at once: it is inserted as running."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from zmqagents.errors import StoreError
from zmqagents.runtime.durable.message import DurableMessage
from zmqagents.runtime.durable.storage import MessageStore, Swap


class Insertion(MessageStore):
    """The storage for the first attempt at a job that is not stored yet, which has version 0.

    The attempt and the submission race for the insert. If the attempt gets its turn without waiting, it wins.
    """

    def __init__(self, records: MessageStore, job: DurableMessage) -> None:
        super().__init__(records.store)
        self._records = records
        self._job = job
        self._inserted: asyncio.Future[Swap | StoreError] | None = None

    async def stored(self) -> Swap:
        """For the submission: insert the job as queued, unless the attempt is ahead. Raises StoreError."""
        return await self._insert_once(self._job)

    async def get(self, key: str) -> DurableMessage | None:
        """See ``Storage``."""
        with suppress(StoreError):
            await self.stored()
        return await self._records.get(key)

    async def swap(self, old: DurableMessage, new: DurableMessage | None) -> Swap:
        """See ``Storage``."""
        if old.version:
            return await self._records.swap(old, new)
        if self._inserted is None and new is not None:
            return await self._insert_once(new)
        try:
            is_new, queued = await self.stored()
        except StoreError:  # the submitter gets the error; the store decides whether the job exists
            return Swap(False, await self._records.get(old.key))
        return await self._records.swap(queued, new) if is_new and queued is not None else Swap(False, queued)

    async def _insert_once(self, job: DurableMessage) -> Swap:
        if self._inserted is None:
            self._inserted = asyncio.get_running_loop().create_future()
            result: Swap | StoreError = StoreError("the runtime was stopped while the job was being stored")
            try:
                result = await self._records.insert(job)
            except StoreError as error:
                result = error
            finally:
                self._inserted.set_result(result)
        else:
            result = await asyncio.shield(self._inserted)
        if isinstance(result, StoreError):
            raise result
        return result
