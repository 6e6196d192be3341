"""Counts a user's unfinished jobs and the size of all their jobs, without reading other users' jobs.

Queuing a job for a user's agent also writes a *quota record*: an index record whose key starts with the agent's id.
That record is not updated when the job ends. Instead, each count reads the user's quota records and the headers of
those jobs. Once several jobs have finished, the count deletes their quota records and adds their sizes to the user's
stored ``Total``.

*Rejected:* asking the agents' homes for their unfinished jobs. Every conversation turn would then send a request to
every host.
"""

from __future__ import annotations

from functools import partial

from zmqagents.protocol.wire.ids import agent_type_of
from zmqagents.runtime.cluster.view import ClusterView
from zmqagents.runtime.durable.core.message import DurableMessage, Kind
from zmqagents.runtime.durable.hosts.backfill import Backfiller, Total
from zmqagents.runtime.durable.store.storage import (
    PAGE,
    MessageStore,
    Position,
    by_prefix,
    messages_in,
    quota_writes,
)
from zmqagents.runtime.schema import MESSAGE, QUOTA_RECORD, job_key_of_quota_record, quota_key_of, user_scope_of
from zmqagents.runtime.tasks import Tasks
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.records import Transaction, Write

MIN_FINISHED = 8  # quota records that are deleted together; one at a time would cost each turn another commit
_INDEX = "jobs/"


class QuotaIndex:
    """Finds a user's unfinished jobs and the total size of their jobs, using a per-user index.

    ``scope`` is the id prefix of the user's agents of one type; see ``user_scope_of``. Store failures raise StoreError.
    """

    def __init__(self, view: ClusterView, store: GroupCommit, tasks: Tasks) -> None:
        self._store = store
        self._records = MessageStore(store)
        self._backfiller = Backfiller(view, store, tasks)

    async def unfinished(self, scope: str) -> list[DurableMessage] | None:
        """Return a user's unfinished jobs, and perhaps a few finished ones, or None if the index can't tell."""
        epoch = await self._epoch(scope)
        return None if epoch is None else await self._indexed(scope, epoch)

    async def size_bytes(self, scope: str, *, is_exact: bool) -> int | None:
        """Return the size of a user's stored jobs, or a cheaper upper bound, or None if the index can't tell."""
        epoch = await self._epoch(scope)
        if epoch is None:
            return None
        # Read the quota records first, so a job that moves into the total meanwhile counts twice, and isn't missed.
        indexed = await self._indexed(scope, epoch)
        total = await Total.read(self._store, _INDEX, epoch, scope)
        if total.size_bytes is not None and not is_exact:
            return total.size_bytes + sum(job.size_bytes for job in indexed)
        return await self._recount(scope, total)

    async def _epoch(self, scope: str) -> str | None:
        """Return the index's epoch, or None if it is incomplete or ``scope`` is not one user's prefix."""
        if user_scope_of(scope) != scope:
            return None
        agent_type = agent_type_of(scope)
        return await self._backfiller.complete_epoch(_INDEX + agent_type, [partial(self._backfill, agent_type)])

    async def _indexed(self, scope: str, epoch: str) -> list[DurableMessage]:
        """Return a user's indexed jobs, moving the finished ones into the total once there are ``MIN_FINISHED``."""
        remaining: list[DurableMessage] = []
        async for page in by_prefix(self._store.list_records, QUOTA_RECORD.of_agents(scope), ends_at_short_page=True):
            jobs = await self._records.headers([job_key_of_quota_record(record.key) for record in page])
            pending = {job.key: job for job in jobs if job.is_pending}
            # A retry rewrites its job's quota record, and so makes this deletion fail.
            deletions = [
                Write(record.key, record.version, None)
                for record in page
                if job_key_of_quota_record(record.key) not in pending
            ]
            if len(deletions) >= MIN_FINISHED:
                total = await Total.read(self._store, _INDEX, epoch, scope)
                if await total.add(self._store, sum(job.size_bytes for job in jobs if not job.is_pending), deletions):
                    jobs = list(pending.values())
            remaining += jobs
        return remaining

    async def _recount(self, scope: str, total: Total) -> int:
        """Return the exact size of a user's jobs from all their headers, and try to correct the stored ``total``."""
        indexed = {
            record.key
            async for page in by_prefix(self._store.list_records, QUOTA_RECORD.of_agents(scope))
            for record in page
        }
        size_bytes = unindexed_bytes = 0
        async for page in self._records.with_prefix(MESSAGE.of_agents(scope)):
            jobs = [message for message in page if message.kind is Kind.JOB]
            size_bytes += sum(job.size_bytes for job in jobs)
            unindexed_bytes += sum(job.size_bytes for job in jobs if quota_key_of(job.agent, job.id) not in indexed)
        # Purging a job doesn't reduce the total, so it drifts upwards. It excludes jobs that still have a quota record.
        if unindexed_bytes != (total.size_bytes or 0):
            await total.replace(self._store, unindexed_bytes)
        return size_bytes

    async def _backfill(self, agent_type: str, after: Position) -> Position | None:
        """Index one page of a type's unfinished jobs, and return the next cursor, or None after the last page."""
        # Scan by key, because jobs may move within their queues.
        page = await self._store.list_records(MESSAGE.of_agents(f"{agent_type}/"), after[1], PAGE)
        writes = [write for message in messages_in(page) if message.is_pending for write in quota_writes(message)]
        await self._store.transact([Transaction([write]) for write in writes])
        return (0, page[-1].key) if len(page) == PAGE else None
