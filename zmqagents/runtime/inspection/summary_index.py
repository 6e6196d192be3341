"""Reads the summaries of conversations (``activations/summaries.py``): the latest ones, and the sum of their sizes.

A *scope* is all conversations of a type, or one user's. It has two queues, both sorted from the latest conversation to
the oldest. A commit puts a summary into ``CHANGED_SUMMARIES``. It moves to ``COUNTED_SUMMARIES`` once the scope's
``Total`` includes its size, which happens only under a limit of bytes. A listing merges them with the scope's queue of
provisional entries; see ``provisional.py``.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from itertools import chain

import msgspec

from zmqagents._tasks import gather_all
from zmqagents.protocol.wire.ids import AgentKey, agent_type_of
from zmqagents.runtime.activations.summaries import StateSummary, Summarize, position_of, summary_writes
from zmqagents.runtime.cluster.view import ClusterView
from zmqagents.runtime.durable.hosts.backfill import Backfiller, Total
from zmqagents.runtime.durable.store.storage import PAGE, Position, by_due_time
from zmqagents.runtime.inspection.provisional import ProvisionalEntries
from zmqagents.runtime.schema import (
    CHANGED_SUMMARIES,
    COUNTED_SUMMARIES,
    PROVISIONAL,
    SUMMARY_INDEX,
    summary_keys_of,
)
from zmqagents.runtime.tasks import Tasks
from zmqagents.state.chunks import digests_in
from zmqagents.state.damage import decode_stored
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.records import ABSENT, MAX_NUMBER, StoredRecord, Transaction, Write
from zmqagents.state.store import read_value

MAX_LATEST = 4_096  # summaries in one response, about 2 MiB
USUAL_TIES = 8  # summaries that are read in addition, for the first and the last millisecond of a page
MIN_COUNTED = 8  # summaries that move together. As many stay: the latest are likely to change again
BACKFILL_PAGE = 32  # their states are in memory together, except those in chunks

_decode = msgspec.msgpack.Decoder(StateSummary).decode


class SummaryIndex:
    """Reads and backfills the index of summaries. Every coroutine raises StoreError if the store fails."""

    def __init__(self, view: ClusterView, store: GroupCommit, tasks: Tasks, provisional: ProvisionalEntries) -> None:
        self._store = store
        self._provisional = provisional
        self._backfiller = Backfiller(view, store, tasks)

    async def complete_epoch(self, agent_type: str, summarize: Summarize) -> str | None:
        """Return the epoch of a type's index, or None until it is backfilled.

        The other methods need a complete index.
        """
        scope = f"{agent_type}/"
        scans = [
            partial(self._scan_rows, scope, summarize),
            partial(self._scan_summaries, CHANGED_SUMMARIES.name + scope, summarize),
            partial(self._scan_summaries, COUNTED_SUMMARIES.name + scope, summarize),
        ]
        return await self._backfiller.complete_epoch(SUMMARY_INDEX + agent_type, scans)

    async def latest(self, scope: str, until: str, count: int) -> tuple[list[StateSummary], bool] | None:
        """Return the summaries of the time ``until`` and at least ``count`` older ones, and whether there may be more.

        A queue sorts a millisecond by a digest, so the result has all summaries of a millisecond or none. It is None if
        that makes it too long.
        """
        first_ms = position_of(until) if until else 0
        # A chat that moves between the queues meanwhile is in the read before or after that of the changed ones.
        queues = [one.name + scope for one in (PROVISIONAL, COUNTED_SUMMARIES, CHANGED_SUMMARIES, COUNTED_SUMMARIES)]
        size = count + USUAL_TIES
        while size <= MAX_LATEST:
            pages = await gather_all(self._store.queued_records(queue, (first_ms, ""), size) for queue in queues)
            end_ms = min((page[-1].due_ms for page in pages if len(page) == size), default=MAX_NUMBER)
            entries, *stored = ([record for record in page if record.due_ms < end_ms] for page in pages)
            records = _distinct(chain.from_iterable(stored))
            found = {summary.agent: summary for summary in _summaries_in(records)}
            for summary in await self._provisional.summaries(entries):
                if first_ms <= position_of(summary.updated) < end_ms:  # else its state lists it on another page
                    found.setdefault(summary.agent, summary)
            has_more = end_ms < MAX_NUMBER
            if not has_more or sum(position_of(summary.updated) > first_ms for summary in found.values()) >= count:
                return list(found.values()), has_more
            size *= 2
        return None

    async def summary_of(self, agent: AgentKey) -> StateSummary | None:
        """Return one conversation's summary, if it has one. The index needn't be complete."""
        records = await self._store.get_records([summary_keys_of(agent)[f"{agent_type_of(agent)}/"]])
        return next(iter(_summaries_in([*filter(None, records)])), None)

    async def size_bytes(self, scope: str, epoch: str, *, is_exact: bool) -> int:
        """Return the size of a scope's states, or unless ``is_exact``, an upper bound of it."""
        # The changed summaries come first: one that is added to the total meanwhile then counts twice.
        changed = await self._all(CHANGED_SUMMARIES.name + scope)
        total = await self._total(scope, epoch)
        if total.size_bytes is not None and not is_exact:
            size_bytes = total.size_bytes + _sum(changed)
        else:
            counted = await self._all(COUNTED_SUMMARIES.name + scope)
            # A commit may have moved a summary back meanwhile.
            changed = _distinct([*changed, *await self._all(CHANGED_SUMMARIES.name + scope)])
            size_bytes = _sum(_distinct([*counted, *changed]))
            is_needed = total.size_bytes is not None or counted or len(changed) >= 2 * MIN_COUNTED
            if is_needed and total.size_bytes != _sum(counted):
                await total.replace(self._store, _sum(counted))
        if len(changed) >= 2 * MIN_COUNTED:
            await self._count(scope, epoch, changed[MIN_COUNTED:])
        return size_bytes

    async def _count(self, scope: str, epoch: str, changed: list[StoredRecord]) -> None:
        """Add the summaries to the total, until one has changed again or another process is ahead."""
        for start in range(0, len(changed), PAGE):
            page = changed[start : start + PAGE]
            writes = [
                Write(record.key, record.version, record._replace(queue=COUNTED_SUMMARIES.name + scope))
                for record in page
            ]
            total = await self._total(scope, epoch)
            if not await total.add(self._store, _sum(page), writes):
                return

    async def _total(self, scope: str, epoch: str) -> Total:
        return await Total.read(self._store, SUMMARY_INDEX + agent_type_of(scope), epoch, scope)

    async def _all(self, queue: str) -> list[StoredRecord]:
        return [record async for page in by_due_time(self._store, queue) for record in page]

    # -- the backfill ------------------------------------------------------------------------------------------

    async def _scan_rows(self, scope: str, summarize: Summarize, after: Position) -> Position | None:
        """Backfill the summaries of a page of states."""
        rows = await self._store.raw_rows(scope, after[1], BACKFILL_PAGE)
        await gather_all(self._repair(row.key, summarize) for row in rows if not digests_in(row.value))
        for row in rows:
            if digests_in(row.value):  # one at a time: a page of conversations with photos would fill the memory
                await self._repair(row.key, summarize)
        return (0, rows[-1].key) if len(rows) == BACKFILL_PAGE else None

    async def _scan_summaries(self, queue: str, summarize: Summarize, after: Position) -> Position | None:
        """Delete a page's summaries whose states are gone."""
        records = await self._store.queued_records(queue, after, BACKFILL_PAGE)
        await gather_all(self._repair_if_orphaned(summary.agent, summarize) for summary in _summaries_in(records))
        return (records[-1].due_ms, records[-1].key) if len(records) == BACKFILL_PAGE else None

    async def _repair_if_orphaned(self, agent: AgentKey, summarize: Summarize) -> None:
        if not any(row.key == agent and row.value for row in await self._store.raw_rows(agent, "", 1)):
            await self._repair(agent, summarize)

    async def _repair(self, agent: AgentKey, summarize: Summarize) -> None:
        """Make the summary match the state, without fencing the agent's host."""
        keys = list(summary_keys_of(agent).values())
        while True:  # also after a write, since the agent may have been forgotten just before that
            stored = await self._store.get_records(keys)  # before the state: a later commit changes their versions
            state = await read_value(self._store, agent)
            wanted = summary_writes(agent, state, summarize)
            writes = [
                write._replace(expected=ABSENT if old is None else old.version)
                for old, write in zip(stored, wanted, strict=True)
                if (old and old.header) != (write.record and write.record.header)
            ]
            if not writes:
                return
            await self._store.transact([Transaction(writes)])


def _distinct(records: Iterable[StoredRecord]) -> list[StoredRecord]:
    """Return the last record with each key."""
    return list({record.key: record for record in records}.values())


def _sum(records: list[StoredRecord]) -> int:
    return sum(summary.size_bytes for summary in _summaries_in(records))


def _summaries_in(records: list[StoredRecord]) -> list[StateSummary]:
    """Decode the summaries, skipping unreadable ones. The conversation's next commit replaces those."""
    return [*filter(None, (decode_stored(record.key, _decode, record.header) for record in records))]
