"""The periodic work of a host: advancing the readers, applying operators' changes, purging and measuring.

An idle host makes one query per sweep, and a second one every sixth, whose cost doesn't depend on what is stored.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, NamedTuple

from zmqagents.errors import StoreError
from zmqagents.protocol.wire.ids import agent_type_of
from zmqagents.runtime.durable.execution.executor import Executor
from zmqagents.runtime.durable.retention import purge
from zmqagents.runtime.durable.scheduler.due_queue import DueQueue
from zmqagents.runtime.durable.scheduler.reader import LOOKAHEAD_MS, Backlogs
from zmqagents.runtime.durable.scheduler.scheduler import Scheduler
from zmqagents.runtime.durable.store.schema import (
    DEAD,
    FINISHED,
    NOTICE_MS,
    NOTICES,
    OWNED,
    backlog_of,
    blocked_queue_of,
    markers_of,
    queue_of,
)
from zmqagents.runtime.durable.store.storage import MessageStore
from zmqagents.runtime.identities import without_uuids
from zmqagents.runtime.tasks import Tasks
from zmqagents.runtime.telemetry.stats import Backlog
from zmqagents.state.records import MAX_NUMBER

SWEEP_S = 5.0
OVERDUE_MS = 30_000  # expired records are left to the leaders for so long; then any host purges them
BLOCKED_EVERY_SWEEPS = 6  # between two counts of blocked messages while there are none
COUNTED_PER_MS = 5  # records; paces the counting of long queues, which takes the store up to 3 s per million


class _Depth(NamedTuple):
    """The due messages of one type in the whole cluster."""

    length: int
    oldest_due_ms: int | None
    valid_until_ms: int


class Sweeper:
    """Runs while this process hosts any type. ``records`` is None if its store has only rows."""

    def __init__(self, scheduler: Scheduler, executor: Executor, records: MessageStore | None, tasks: Tasks) -> None:
        self._scheduler = scheduler
        self._executor = executor
        self._records = records
        self._tasks = tasks
        self._types: list[str] = []
        self._depths: dict[str, _Depth] = {}
        self._blocked: dict[str, int] = {}
        self._count_blocked_at_ms = 0.0
        self._chores: dict[str, asyncio.Task[None]] = {}

    def start(self, agent_types: list[str]) -> None:
        """Sweep these types from now on."""
        self._types = agent_types
        self._depths = {name: depth for name, depth in self._depths.items() if name in agent_types}
        self._start_chore("sweep", self._run())

    def _start_chore(self, name: str, work: Coroutine[Any, Any, None]) -> None:
        """Work that may take long gets a task of its own, one at a time, so that the readers keep their pace."""

        async def run() -> None:
            try:
                await work
            except StoreError as error:
                self._scheduler.warn(error)

        if name in self._chores and not self._chores[name].done():
            work.close()
        else:
            self._chores[name] = self._tasks.spawn(run(), self._tasks.context)
            self._chores[name].add_done_callback(lambda _: work.close())  # it may be cancelled before its start

    async def _run(self) -> None:
        while not self._scheduler.closed:
            queues = self._scheduler.queues()
            for queue in queues:
                if queue.storage is not self._records:
                    queue.reader.sweep(None, is_leader=False, interval_ms=int(SWEEP_S * 1_000))
            try:
                if self._records is not None:
                    await self._sweep(self._records, [queue for queue in queues if queue.storage is self._records])
            except StoreError as error:
                self._scheduler.warn(error)
            await asyncio.sleep(SWEEP_S)

    async def _sweep(self, records: MessageStore, queues: list[DueQueue]) -> None:
        now_ms, scheduler = records.clock.now_ms(), self._scheduler
        names = [name(queue.agent_type) for queue in queues for name in (queue_of, markers_of)]
        horizon_ms = now_ms + LOOKAHEAD_MS
        finished, dead, notice, owned, *oldest = await records.oldest(
            [FINISHED.name, DEAD.name, NOTICES.name, OWNED.name, *names], horizon_ms
        )
        for queue, pending, marker in zip(queues, oldest[::2], oldest[1::2], strict=True):
            empty_until_ms, is_leader = horizon_ms if pending is None else None, scheduler.is_leader(queue.agent_type)
            queue.reader.sweep(empty_until_ms, is_leader=is_leader, interval_ms=int(SWEEP_S * 1_000))
            if marker is None and (pending is None or pending > now_ms):
                self._depths[queue.agent_type] = _Depth(0, None, 0)
            else:
                backlogs = None if marker is None else scheduler.backlogs
                self._start_chore(queue_of(queue.agent_type), self._inspect(records, queue, backlogs))
        if self._types and now_ms >= self._count_blocked_at_ms:
            self._start_chore("blocked", self._count_blocked(records, self._types))
        if notice is not None:
            await self._read_notices(records, queues)
        expired_ms = min(filter(None, [finished, dead, owned, notice and notice + NOTICE_MS]), default=horizon_ms)
        if expired_ms + (0 if any(map(scheduler.is_leader, self._types)) else OVERDUE_MS) <= now_ms:
            self._start_chore("purge", _purge(records, now_ms))

    async def _read_notices(self, records: MessageStore, queues: list[DueQueue]) -> None:
        """A tool has changed these messages. One that it has retried or woken became due just before its notice."""
        changed_ms: dict[str, int] = {}
        async for page in records.in_queue(NOTICES.name):
            for outdated in page:
                self._executor.cancel_outdated(outdated)
                self._scheduler.invalidate(records, outdated)
                changed_ms.setdefault(agent_type_of(outdated.agent), outdated.due_ms)
        for queue in queues:
            if queue.agent_type in changed_ms:
                queue.reader.rewind(changed_ms[queue.agent_type] - NOTICE_MS)
                queue.reader.scan()

    async def _inspect(self, records: MessageStore, queue: DueQueue, backlogs: Backlogs | None) -> None:
        """Take over or dissolve the type's backlogs, and measure its depth."""
        agent_type, scheduler = queue.agent_type, self._scheduler
        names = [queue_of(agent_type)]
        if backlogs is not None:
            async for agent, due_ms in backlogs.heads(agent_type):
                names.append(backlog_of(agent))
                if scheduler.may_use_backlogs(agent_type):
                    queue.adopt_backlog(agent, due_ms)
                elif scheduler.is_leader(agent_type):
                    await backlogs.dissolve(agent)
        now_ms = records.clock.now_ms()
        if agent_type not in self._depths or self._depths[agent_type].valid_until_ms <= now_ms:
            sizes = await records.store.queue_sizes(names, now_ms)
            length = sum(size.length for size in sizes)
            oldest_due_ms = min((size.oldest_due_ms for size in sizes if size.oldest_due_ms is not None), default=None)
            self._depths[agent_type] = _Depth(length, oldest_due_ms, now_ms + length // COUNTED_PER_MS)

    async def _count_blocked(self, records: MessageStore, agent_types: list[str]) -> None:
        sizes = await records.store.queue_sizes([*map(blocked_queue_of, agent_types)], MAX_NUMBER)
        self._blocked = {name: size.length for name, size in zip(agent_types, sizes, strict=True)}
        total = sum(self._blocked.values())
        pause_ms = total / COUNTED_PER_MS if total else BLOCKED_EVERY_SWEEPS * SWEEP_S * 1_000
        self._count_blocked_at_ms = records.clock.now_ms() + pause_ms

    def backlogs(self) -> list[Backlog]:
        """The due and the blocked messages of the types hosted here, as last measured."""
        found: dict[str, Backlog] = {}
        for agent_type in self._types if self._records is not None else ():
            backlog = found.setdefault(without_uuids(agent_type), Backlog(without_uuids(agent_type)))
            length, oldest_due_ms, _ = self._depths.get(agent_type, (0, None, 0))
            backlog.depth += length
            backlog.blocked += self._blocked.get(agent_type, 0)
            if oldest_due_ms is not None and self._records is not None:
                backlog.oldest_s = max(backlog.oldest_s, (self._records.clock.now_ms() - oldest_due_ms) / 1_000)
        return list(found.values())


async def _purge(records: MessageStore, now_ms: int) -> None:
    for queue in (FINISHED, DEAD, NOTICES, OWNED):
        await purge(records.store, queue, now_ms)
