"""Deletes agents that were unused for their ``expire_s``.

Each host drops its own unused instances. An agent's home deletes its row, in one transaction with its usage record
(``activations/persistence.py``), so a use anywhere in the cluster prevents the deletion.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from itertools import takewhile

from zmqagents.errors import StoreError
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.protocol.wire.records import Phase
from zmqagents.runtime.activations.catalog import Catalog
from zmqagents.runtime.activations.persistence import usage_record
from zmqagents.runtime.durable.retention import delete_unused_agent
from zmqagents.runtime.durable.scheduler.scheduler import Scheduler
from zmqagents.runtime.durable.store.schema import LAST_USES, MESSAGE, USAGE, USAGE_SCAN, USAGE_SCANS
from zmqagents.runtime.durable.store.storage import MessageStore, by_due_time, by_prefix, clock_of
from zmqagents.runtime.tasks import Tasks
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.records import ABSENT, StoredRecord, Transaction, Write
from zmqagents.state.store import Change

logger = logging.getLogger("zmqagents")

MAX_PAUSE_S = 60.0
PAGE = 32  # rows are read with their states, which may be large
MIN_RESCAN_MS = 3_600_000


class Expiry:
    """Runs one task per expiring type. ``drop`` closes an instance."""

    def __init__(
        self, node: Node, catalog: Catalog, scheduler: Scheduler, tasks: Tasks, drop: Callable[[AgentKey], None]
    ) -> None:
        self._node = node
        self._catalog = catalog
        self._usage = catalog.usage
        self._clock = clock_of(catalog.usage.store)
        self._scheduler = scheduler
        self._tasks = tasks
        self._drop = drop
        self._types: set[str] = set()

    def poll(self) -> None:
        """Start on the types that are new."""
        if len(self._types) == len(self._usage.expire_ms) or self._node.record.phase is not Phase.ACTIVE:
            return
        for agent_type in self._usage.expire_ms.keys() - self._types:
            self._types.add(agent_type)
            self._tasks.spawn(self._run(agent_type, self._usage.expire_ms[agent_type]), self._tasks.context)

    async def _run(self, agent_type: str, expire_ms: int) -> None:
        store = self._usage.store
        if store is None and self._catalog.states.has_store:
            logger.warning("agents of type %r never expire: the store lacks the methods of RecordStore", agent_type)
            return
        while not self._scheduler.closed:
            await self._drop_unused(agent_type, expire_ms)
            if store is not None:
                try:
                    await self._adopt_rows(store, agent_type, expire_ms)
                    await self._delete_unused(store, agent_type, self._clock.now_ms() - expire_ms)
                except StoreError as error:
                    self._scheduler.warn(error)
            await asyncio.sleep(min(expire_ms / 10_000, MAX_PAUSE_S))

    def _is_busy(self, key: AgentKey) -> bool:
        resident = self._node.agents.activations.get(key)
        return (resident is not None and resident.running > 0) or self._catalog.is_activating(key)

    async def _drop_unused(self, agent_type: str, expire_ms: int) -> None:
        """A long handler counts as a use, which is recorded well before another process could miss it."""
        used, at_ms = self._usage.used_ms[agent_type], self._clock.now_ms()
        for key, used_ms in list(takewhile(lambda item: item[1] < at_ms - expire_ms // 2, used.items())):
            if self._is_busy(key):
                self._usage.mark(key)
            elif used_ms < at_ms - expire_ms:
                await self._catalog.states.flush(key)  # a pending job may keep the row
                agents = self._node.agents
                if used.get(key) == used_ms and (agents.activations.get(key) is None or agents.retire(key)):
                    self._drop(key)

    async def _delete_unused(self, store: GroupCommit, agent_type: str, until_ms: int) -> None:
        async for due in by_due_time(store, LAST_USES.name + agent_type, until_ms - 1, PAGE):
            for record in due:
                if self._scheduler.is_home(USAGE.agent_in(record.key)):
                    await self._expire(store, record, until_ms)

    async def _expire(self, store: GroupCommit, record: StoredRecord, until_ms: int) -> None:
        key = record.key.removeprefix(USAGE.prefix)
        # A row's version is the time of its last load, also by a process that records no usage.
        used_ms = next((row.version // 1_000 for row in await store.rows(key, "", 1) if row.key == key), 0)
        async for page in MessageStore(store).with_prefix(MESSAGE.of(key)):
            if any(message.is_pending for message in page):
                used_ms = self._clock.now_ms()
                break
        if used_ms >= until_ms:
            await store.transact([Transaction([Write(record.key, record.version, usage_record(key, used_ms))])])
        elif key not in self._catalog.instances and not self._is_busy(key):
            deleted = self._usage.deleting[key] = asyncio.Event()
            try:
                await delete_unused_agent(store, record)
            finally:
                del self._usage.deleting[key]
                deleted.set()

    async def _adopt_rows(self, store: GroupCommit, agent_type: str, expire_ms: int) -> None:
        """Now and then, one host starts the clock for rows that were imported, or written without ``expire_s``."""
        name = USAGE_SCAN.prefix + agent_type
        prefix = f"{agent_type}/"
        if not self._scheduler.is_home(prefix):
            return
        [scan] = await store.get_records([name])
        if scan is not None and scan.due_ms > self._clock.now_ms() - max(expire_ms, MIN_RESCAN_MS):
            return
        async for rows in by_prefix(store.rows, prefix, PAGE):
            await store.transact([_adoption(row.key, row.version, store.now_ms()) for row in rows])
        await store.transact(
            [Transaction([Write(name, None, StoredRecord(name, 1, USAGE_SCANS.name, self._clock.now_ms(), b""))])]
        )


def _adoption(key: AgentKey, version: int, now_ms: int) -> Transaction:
    """Adds a missing usage record, unless another host has deleted or loaded the row since it was read."""
    record = usage_record(key, now_ms)
    return Transaction([Write(record.key, ABSENT, record)], [Change(key, version, None)])
