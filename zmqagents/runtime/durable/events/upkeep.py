"""What a process with the store does for stored events (SPEC.md section 8.5).

It serves their operations, also for processes without a store, persists subscriptions and announcements, recovers the
events of lost holders, releases blocked work, and expires old events.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from msgspec.structs import replace

from zmqagents.errors import StoreError
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire.ids import agent_type_of
from zmqagents.runtime.durable.blocked import BlockedWork
from zmqagents.runtime.durable.events.outbox import (
    ABSENT_SUBSCRIBERS,
    STORE_EVENT,
    STORE_TIME,
    EventRecords,
    EventRelay,
    EventRequest,
)
from zmqagents.runtime.durable.hosts.absent_types import Announcements, Subscribers, hosted_types
from zmqagents.runtime.durable.retention import purge
from zmqagents.runtime.durable.scheduler.scheduler import Scheduler
from zmqagents.runtime.durable.store.message import DurableMessage, Kind
from zmqagents.runtime.durable.store.schema import ANNOUNCED, RECEIPTS, queue_of
from zmqagents.runtime.durable.store.storage import MessageStore
from zmqagents.runtime.operations.requests import Operations
from zmqagents.state.records import Transaction, Write


class EventServer:
    """The receiving end of ``EventRecords``."""

    def __init__(
        self, operations: Operations, store: MessageStore, scheduler: Scheduler, subscribers: Subscribers
    ) -> None:
        self._store = store
        self._scheduler = scheduler
        self._subscribers = subscribers
        operations.serve(STORE_EVENT, self._perform)
        operations.serve(ABSENT_SUBSCRIBERS, self._absent)
        operations.serve(STORE_TIME, self._time)

    async def _time(self, _: None) -> int:
        return self._store.clock.now_us()

    async def _absent(self, topic_type: str) -> list[str]:
        return self._subscribers.stored_for_peer(topic_type)

    async def _perform(self, request: EventRequest) -> bool:
        if request.is_parked is not None:
            message = await self._store.get(request.is_parked)
            return message is not None and message.is_pending and not message.runner
        if request.delete is not None:
            await self._store.delete([request.delete])
        elif request.put is not None and request.put.dead:
            await self._add_dead_letter(request.put)
        elif request.put is not None:
            message, agent_type = await self._store.put(request.put), agent_type_of(request.put.agent)
            self._subscribers.recipients.add(agent_type)
            if request.rescan:
                self._scheduler.queue(self._store, agent_type).rescan()
            if not message.runner:
                self._scheduler.written(self._store, message)
        return True

    async def _add_dead_letter(self, letter: DurableMessage) -> None:
        """Its id is the event's message id, unless another event has that too."""
        _, stored = await self._store.insert(letter)
        if stored is None or stored.created_us != letter.created_us:
            await self._store.put(replace(letter, id=f"{letter.id}~{letter.created_us:x}"))


SETTLE_S = 0.25  # changes of the cluster come in bursts
INTERVAL_S = 5.0
EXPIRY_MS = 60_000  # also the delay after a start, so that recovered events still find their receipts


class EventUpkeep:
    """Runs in each process that has the store. What one can do for all is left to the one with the lowest id."""

    def __init__(
        self,
        node: Node,
        store: MessageStore,
        records: EventRecords,
        subscribers: Subscribers,
        *,
        scheduler: Scheduler,
        relay: EventRelay,
        announcements: Announcements,
    ) -> None:
        self._node = node
        self._store = store
        self._records = records
        self._subscribers = subscribers
        self._scheduler = scheduler
        self._relay = relay
        self._announcements = announcements
        self._blocked = BlockedWork(node, store, scheduler.announce)
        self._retention_ms = announcements.retention_ms
        self._expired_ms = self._store.clock.now_ms()
        self._has_lost_member = False
        self._changed = asyncio.Event()

    async def load(self) -> None:
        """Read the stored subscriptions, before anything is published."""
        await self._subscribers.load(self._store.store)

    async def save(self) -> None:
        """Write our subscriptions and announcements a last time."""
        with suppress(StoreError):
            await self._subscribers.save(self._store.store)
            await self._announcements.save([self._node.record])

    def wake(self, *, has_lost_member: bool = False) -> None:
        """Hosts or subscriptions have changed."""
        self._has_lost_member |= has_lost_member
        self._changed.set()

    async def run(self) -> None:
        """Until the scheduler is closed."""
        while not self._scheduler.closed:
            self._changed.clear()
            timer = asyncio.get_running_loop().call_later(INTERVAL_S, self._changed.set)
            try:
                await self._step()
            except StoreError as error:
                self._scheduler.warn(error)
            await asyncio.sleep(SETTLE_S)
            await self._changed.wait()
            timer.cancel()

    async def _step(self) -> None:
        members = self._records.members()
        is_first = min(members, default=None) == self._node.node_id
        has_lost_member, self._has_lost_member = self._has_lost_member, False
        types = hosted_types(self._node.record) if has_lost_member else set()
        live = self._node.membership.live() if is_first else ()
        storeless = [record for record in live if record.node_id not in members]
        types.update(*map(hosted_types, storeless))
        await self._subscribers.save(self._store.store)
        await self._announcements.save([self._node.record, *storeless])
        hosted = {name for record in (self._node.record, *storeless) for name in hosted_types(record)}
        ours = {name for name in hosted if self._is_responsible(name)}
        await self._blocked.release_runnable(ours)
        sizes = await self._store.store.queue_sizes([queue_of(name) for name in types], self._store.clock.now_ms())
        for name, size in zip(types, sizes, strict=True):
            if size.length:
                self._scheduler.queue(self._store, name).rescan()
        if has_lost_member:
            await self.load()
        if abs(self._store.clock.now_ms() - self._expired_ms) >= min(EXPIRY_MS, self._retention_ms):
            self._expired_ms = self._store.clock.now_ms()
            await self._blocked.release_overdue(ours)
            if is_first:
                await self._expire()

    def _is_responsible(self, agent_type: str) -> bool:
        """Whether this process releases the type's blocked work."""
        home = self._node.directory.home(f"{agent_type}/")
        return home == self._node.node_id or home not in self._records.members()

    async def _expire(self) -> None:
        for queue in (RECEIPTS, ANNOUNCED):
            await purge(self._store.store, queue, self._store.clock.now_ms())
        for name, record in (await self._subscribers.load(self._store.store)).items():
            is_absent = not self._node.directory.process_count(name)
            if is_absent:
                await self._blocked.release_overdue([name])
            if is_absent and await self._expire_events(name) and record.due_ms <= self._store.clock.now_ms():
                await self._store.store.transact([Transaction([Write(record.key, record.version, None)])])

    async def _expire_events(self, agent_type: str) -> bool:
        """Give up the events that have waited too long. Returns whether none is left."""
        reason = f"no process has hosted its type within event_retention_s={self._retention_ms / 1_000:g}"
        async for page in self._store.in_queue(queue_of(agent_type)):
            for header in page:
                if header.kind is not Kind.EVENT:
                    continue
                if header.due_ms > self._store.clock.now_ms() - self._retention_ms or self._relay.is_held(header):
                    return False
                message = await self._store.get(header.key)
                if message is not None and message.version == header.version:
                    await self._relay.dead_letter(message, reason)
        return True
