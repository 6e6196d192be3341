"""Counts a user's unfinished jobs and the bytes of all of them, at a cost that grows with no other job.

Each transaction that queues a job of a user's agent also writes a *tally* record, whose key starts with that agent.
Nothing is written when the job ends. A count reads the user's tallies and the headers of their jobs, and replaces the
tallies of finished jobs with their ``Total``, several at a time.

*Rejected:* asking the homes, which know their unfinished jobs: each turn would send a request to every host.
"""

from __future__ import annotations

from functools import partial

from zmqagents.protocol.wire.ids import agent_type_of
from zmqagents.runtime.cluster.view import ClusterView
from zmqagents.runtime.durable.core.message import DurableMessage, Kind
from zmqagents.runtime.durable.hosts.backfill import Backfiller, Total
from zmqagents.runtime.durable.store.schema import MESSAGE, TALLY, job_key_of_tally, tally_of, user_scope_of
from zmqagents.runtime.durable.store.storage import (
    PAGE,
    MessageStore,
    Position,
    by_prefix,
    messages_in,
    tally_writes,
)
from zmqagents.runtime.tasks import Tasks
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.records import Transaction, Write

MIN_FINISHED = 8  # tallies that are deleted together; one at a time would cost each turn another commit
_INDEX = "jobs/"


class JobTally:
    """``scope`` is as in ``user_scope_of``. Every coroutine raises StoreError if the store fails."""

    def __init__(self, view: ClusterView, store: GroupCommit, tasks: Tasks) -> None:
        self._store = store
        self._records = MessageStore(store)
        self._backfiller = Backfiller(view, store, tasks)

    async def unfinished(self, scope: str) -> list[DurableMessage] | None:
        """The user's unfinished jobs, and a few finished ones. None if the index can't tell."""
        epoch = await self._epoch(scope)
        return None if epoch is None else await self._tallied(scope, epoch)

    async def size_bytes(self, scope: str, *, is_exact: bool) -> int | None:
        """The size of the user's retained jobs, or else an upper bound of it. None if the index can't tell."""
        epoch = await self._epoch(scope)
        if epoch is None:
            return None
        tallied = await self._tallied(scope, epoch)  # first: a job that is added to the total meanwhile counts twice
        total = await Total.read(self._store, _INDEX, epoch, scope)
        if total.size_bytes is not None and not is_exact:
            return total.size_bytes + sum(job.size_bytes for job in tallied)
        return await self._recount(scope, total)

    async def _epoch(self, scope: str) -> str | None:
        if user_scope_of(scope) != scope:
            return None
        agent_type = agent_type_of(scope)
        return await self._backfiller.complete_epoch(_INDEX + agent_type, [partial(self._backfill, agent_type)])

    async def _tallied(self, scope: str, epoch: str) -> list[DurableMessage]:
        """The jobs that still have a tally afterwards."""
        remaining: list[DurableMessage] = []
        async for page in by_prefix(self._store.list_records, TALLY.of_agents(scope), ends_at_short_page=True):
            jobs = await self._records.headers([job_key_of_tally(tally.key) for tally in page])
            pending = {job.key: job for job in jobs if job.is_pending}
            # A retry rewrites its job's tally, and so makes this deletion fail.
            deletions = [Write(one.key, one.version, None) for one in page if job_key_of_tally(one.key) not in pending]
            if len(deletions) >= MIN_FINISHED:
                total = await Total.read(self._store, _INDEX, epoch, scope)
                if await total.add(self._store, sum(job.size_bytes for job in jobs if not job.is_pending), deletions):
                    jobs = list(pending.values())
            remaining += jobs
        return remaining

    async def _recount(self, scope: str, total: Total) -> int:
        """Read the headers of all the user's jobs. ``total`` precedes the reads, so that a later addition wins."""
        tallies = {
            one.key async for page in by_prefix(self._store.list_records, TALLY.of_agents(scope)) for one in page
        }
        size_bytes = untallied_bytes = 0
        async for page in self._records.with_prefix(MESSAGE.of_agents(scope)):
            jobs = [message for message in page if message.kind is Kind.JOB]
            size_bytes += sum(job.size_bytes for job in jobs)
            untallied_bytes += sum(job.size_bytes for job in jobs if tally_of(job.agent, job.id) not in tallies)
        if untallied_bytes != (total.size_bytes or 0):
            await total.replace(self._store, untallied_bytes)
        return size_bytes

    async def _backfill(self, agent_type: str, after: Position) -> Position | None:
        """A ``Scan`` by key, since a job may move within the queues meanwhile. A recount finds the finished ones."""
        page = await self._store.list_records(MESSAGE.of_agents(f"{agent_type}/"), after[1], PAGE)
        writes = [write for message in messages_in(page) if message.is_pending for write in tally_writes(message)]
        await self._store.transact([Transaction([write]) for write in writes])
        return (0, page[-1].key) if len(page) == PAGE else None
