"""The stored form of backlogs: an agent's long run of waiting jobs stands in a queue of its own.

The type's queue then holds only what can start soon, so nobody reads through one agent's backlog to find the jobs of
others. A job returns to the type's queue with its next write. Moving it keeps its version, and so disturbs no attempt.

A *marker* record lists the agent, so that its next home finds the queue. Jobs are added only while their writer has
recently renewed the marker, and the marker of an empty queue is deleted only after a longer time. No job is therefore
left without one, and a submission needs no second write.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence

from zmqagents.protocol.wire.ids import AgentKey, agent_type_of
from zmqagents.runtime.durable.message import DurableMessage
from zmqagents.runtime.durable.storage import PAGE, START, MessageStore, Page, Position, new_version, record_of
from zmqagents.state.records import MAX_NUMBER, StoredRecord, Transaction, Write

PREFIX = "backlog/"
"""Followed by an agent's key, names its queue and its marker."""
RENEW_MS = 30_000
MARKER_LIFETIME_MS = 300_000  # without renewal; far beyond the time that a write can take


def markers_of(agent_type: str) -> str:
    """The queue of a type's markers."""
    return f"backlogs/{agent_type}"


class Backlogs:
    """Reads and writes the backlogs in one store. Every coroutine raises StoreError if the store fails."""

    def __init__(self, records: MessageStore) -> None:
        self._records = records
        self._renewed_ms: dict[AgentKey, int] = {}

    def queue_for(self, agent: AgentKey) -> str | None:
        """The agent's queue, if a new job may be inserted there without renewing the marker."""
        is_fresh = self._records.clock.now_ms() - self._renewed_ms.get(agent, 0) < RENEW_MS
        return PREFIX + agent if is_fresh else None

    async def add(self, agent: AgentKey, jobs: Sequence[DurableMessage]) -> None:
        """Move jobs to their agent's queue, unless they have changed."""
        if self.queue_for(agent) is None:
            now_ms, key = self._records.clock.now_ms(), PREFIX + agent
            marker = StoredRecord(key, new_version(), markers_of(agent_type_of(agent)), now_ms, b"", b"")
            await self._records.store.transact([Transaction([Write(key, None, marker)])])
            self._renewed_ms = {one: at_ms for one, at_ms in self._renewed_ms.items() if now_ms - at_ms < RENEW_MS}
            self._renewed_ms[agent] = now_ms
        await self._move(jobs, PREFIX + agent)

    async def _move(self, jobs: Sequence[DurableMessage], queue: str | None) -> bool:
        """To ``queue``, or else to where each belongs. Returns whether any was unchanged."""
        records = [record_of(job.header())._replace(queue=queue or job.queue) for job in jobs]
        return any(
            await self._records.store.transact([Transaction([Write(one.key, one.version, one)]) for one in records])
        )

    async def read(self, agent: AgentKey, after: Position) -> Page:
        """The next jobs of a backlog."""
        return await self._records.page(PREFIX + agent, after)

    async def heads(self, agent_type: str) -> AsyncIterator[tuple[AgentKey, int]]:
        """The agents that have a backlog, each with the due time of its first job. Expired markers are deleted."""
        store, after = self._records.store, START
        while markers := await store.queued_records(markers_of(agent_type), after, PAGE):
            expired_ms = self._records.clock.now_ms() - MARKER_LIFETIME_MS
            oldest = await self._records.oldest([marker.key for marker in markers], MAX_NUMBER)
            for marker, due_ms in zip(markers, oldest, strict=True):
                if due_ms is not None:
                    yield marker.key.removeprefix(PREFIX), due_ms
                elif marker.due_ms < expired_ms:
                    await store.transact([Transaction([Write(marker.key, marker.version, None)])])
            if len(markers) < PAGE:
                return
            after = markers[-1].due_ms, markers[-1].key

    async def dissolve(self, agent: AgentKey) -> None:
        """Return a backlog to its type's queue, for a host of release 0.2.0, which reads no other."""
        while (jobs := (await self.read(agent, START)).messages) and await self._move(jobs, None):
            pass
