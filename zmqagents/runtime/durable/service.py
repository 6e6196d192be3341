"""Wires the durable work of one started runtime, and does its housekeeping."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from zmqagents.config import RuntimeConfig
from zmqagents.driver import Driver
from zmqagents.errors import StateError, StoreError, ZmqAgentsError
from zmqagents.protocol.wire.frames import Operation
from zmqagents.protocol.wire.ids import AgentKey, agent_type_of
from zmqagents.protocol.wire.records import Phase
from zmqagents.runtime.dispatch.inbox import receipt_prefix
from zmqagents.runtime.dispatch.quarantine import Quarantine
from zmqagents.runtime.durable.codec import Codec
from zmqagents.runtime.durable.events.outbox import Outbox
from zmqagents.runtime.durable.events.publisher import DurableEvents
from zmqagents.runtime.durable.events.records import EventRecords
from zmqagents.runtime.durable.events.relay import EventRelay
from zmqagents.runtime.durable.events.subscribers import Subscribers
from zmqagents.runtime.durable.events.upkeep import EventServer, EventUpkeep
from zmqagents.runtime.durable.homes import UNREACHABLE, Channel
from zmqagents.runtime.durable.jobs.client import JobClient
from zmqagents.runtime.durable.jobs.server import JobServer
from zmqagents.runtime.durable.message import DEAD_QUEUE, FINISHED_QUEUE, queue_of
from zmqagents.runtime.durable.parts import PartBuffers
from zmqagents.runtime.durable.reminders.rows import ReminderRows
from zmqagents.runtime.durable.reminders.service import ReminderService
from zmqagents.runtime.durable.scheduler.attempt import Host, current_attempt
from zmqagents.runtime.durable.scheduler.executor import Executor
from zmqagents.runtime.durable.scheduler.scheduler import Scheduler
from zmqagents.runtime.durable.storage import NOTICE_QUEUE, MessageStore, now_ms
from zmqagents.runtime.events.dead_letters import DeadLetters
from zmqagents.runtime.identities import without_uuids
from zmqagents.runtime.registry import Registry
from zmqagents.runtime.tasks import Tasks
from zmqagents.runtime.telemetry.stats import Backlog
from zmqagents.state.records import QueueSize

SWEEP_S = 5.0
RETRY_S = 1.0


class DurableService:
    """Jobs, reminders and stored events. Their tasks are apart from the runtime's, and don't count for idleness."""

    def __init__(
        self,
        config: RuntimeConfig,
        registry: Registry,
        channel: Channel,
        dead_letters: DeadLetters,
        tasks: Tasks,
        driver: Driver,
    ) -> None:
        store = registry.store
        self.channel = channel
        self._node = channel.node
        self._tasks = channel.operations.background_tasks
        self.records = MessageStore(store) if store is not None and store.has_records else None
        self._rows = None if store is None else ReminderRows(store)
        codec = Codec(registry, config.max_message_bytes)
        parts = PartBuffers(codec.encode, codec.max_bytes)
        self.quarantine = Quarantine()
        host = Host(registry, channel, codec, parts, self.quarantine, dead_letters, tasks)
        self.executor = Executor(host, {one.name: one for one in (self.records, self._rows) if one}, self._tasks)
        self._wire_scheduler_and_events(config, registry, driver, dead_letters)
        self._server = JobServer(channel, self.scheduler, codec, self.records)
        self.jobs = JobClient(
            channel, registry, codec, has_store=self.records is not None, timeout_s=config.call_timeout_s
        )
        self.reminders = ReminderService(
            config, registry, channel, self.scheduler, records=self.records, rows=self._rows
        )
        self._sizes: dict[str, QueueSize] = {}
        """By hosted agent type: its due messages in the whole cluster, as of the last sweep."""
        self._directory_version = -1
        self._views: dict[str, object] = {}
        """Who hosted each of our types when its queue was last read."""
        self._stale: set[str] = set()
        self._taking_over: asyncio.Task[None] | None = None
        self._sweeping: asyncio.Task[None] | None = None
        channel.serve(Operation.FORGET_MESSAGES, tuple[str, str], self._forget)

    def _wire_scheduler_and_events(
        self, config: RuntimeConfig, registry: Registry, driver: Driver, dead_letters: DeadLetters
    ) -> None:
        store, identity, retention_ms = (
            self.records,
            registry.catalog.store_identity,
            int(config.event_retention_s * 1e3),
        )
        writes = Tasks(driver.changed)  # they go on while this process leaves
        records = EventRecords(self.channel, identity if store else None, config.max_message_bytes)
        outbox, subscribers = Outbox(self._node.node_id, records, writes), Subscribers(self._node, retention_ms)
        relay = EventRelay(driver, store, records, outbox, registry.payloads, dead_letters) if store else None
        self.scheduler: Scheduler = Scheduler(self.channel, self.executor, self._tasks, identity, relay)
        self._upkeep: EventUpkeep | None = None
        if store and relay and registry.catalog.state_manager:
            registry.catalog.state_manager.outbox = outbox
            EventServer(self.channel, store, self.scheduler, subscribers)
            self._upkeep = EventUpkeep(
                self._node,
                store,
                records,
                subscribers,
                scheduler=self.scheduler,
                relay=relay,
                retention_ms=retention_ms,
            )
        self.events = DurableEvents(
            self.channel, records, outbox, subscribers, upkeep=self._upkeep, dead_letters=dead_letters, tasks=writes
        )

    async def start(self) -> None:
        """Before this process joins. Raises StoreError."""
        if self._upkeep is not None:
            await self._upkeep.load()
            self._tasks.spawn(self._upkeep.run(), self._tasks.context)

    async def forget(self, agent: AgentKey) -> None:
        """Delete the agent's jobs, reminders and dead letters."""
        home = await self.channel.home_of(agent)
        if not self.channel.lacks_jobs(home):
            own = current_attempt.get()
            await self.jobs.at_home(agent, Operation.FORGET_MESSAGES, (agent, own.key if own else ""), type(None))
        elif home not in self._node.directory.quiet:
            with suppress(StateError):  # it has no store
                for reminder in await self.reminders.of(agent):
                    await self.reminders.cancel(agent, reminder.name)

    async def _forget(self, argument: tuple[AgentKey, str]) -> None:
        agent, spared = argument
        try:
            await self.reminders.forget_rows(agent)
            if self.records is not None:
                await self._server.forget(agent, spared)
                await self.records.delete_all(receipt_prefix(agent))
        except StoreError as error:
            raise StateError(f"the state of {agent} was not deleted: {error}") from error

    def hosts_changed(self) -> None:
        """Read the queues of our types again if their homes may have changed."""
        directory, record = self._node.directory, self._node.record
        if self._rows is None or directory.version == self._directory_version or record.phase is not Phase.ACTIVE:
            return
        self._directory_version = directory.version
        if self._upkeep is not None:
            self._upkeep.wake()
        pins: dict[str, set[AgentKey]] = {}
        for key in filter(self.scheduler.is_home, record.pinned):
            pins.setdefault(agent_type_of(key), set()).add(key)
        views: dict[str, object] = {
            name: (directory.view(name), set(directory.claimants(name)), pins.get(name))
            for name in record.types.keys() | pins.keys()
        }
        self._stale.update(name for name, view in views.items() if self._views.get(name) != view)
        if unregistered := self._views.keys() - views.keys() - set(map(agent_type_of, record.pinned)):
            self._stale -= unregistered
            self.scheduler.remove_types(unregistered)
        self._views = views
        if self._stale and (self._taking_over is None or self._taking_over.done()):
            self._taking_over = self._tasks.spawn(self._take_over(), self._tasks.context)
        if views and self.records is not None and self._sweeping is None:
            self._sweeping = self._tasks.spawn(self._sweep_periodically(self.records), self._tasks.context)

    async def _take_over(self) -> None:
        while self._stale and not self.scheduler.closed:
            self.scheduler.wake_watchers()
            stale, self._stale = self._stale, set()
            for agent_type in stale:
                self._rescan(agent_type)  # at once, so that new jobs don't overtake stored ones
            for agent_type in stale:
                try:
                    await self.reminders.take_over(agent_type)
                except (ZmqAgentsError, *UNREACHABLE) as error:
                    self.scheduler.warn(error)
                    self._stale.add(agent_type)
                    await asyncio.sleep(RETRY_S)

    def _rescan(self, agent_type: str) -> None:
        if self.records is not None:
            self.scheduler.queue(self.records, agent_type).rescan()

    async def _sweep_periodically(self, records: MessageStore) -> None:
        while not self.scheduler.closed:
            try:
                await self._sweep(records)
            except StoreError as error:
                self.scheduler.warn(error)
            await asyncio.sleep(SWEEP_S)

    async def _sweep(self, records: MessageStore) -> None:
        """Measure the queues, pick up what was written without telling its home, and purge: one query when idle."""
        types, until_ms = list(self._views), now_ms()
        queues = [FINISHED_QUEUE, DEAD_QUEUE, NOTICE_QUEUE, *map(queue_of, types)]
        finished, dead, notices, *sizes = await records.store.queue_sizes(queues, until_ms)
        self._sizes = dict(zip(types, sizes, strict=True))
        for agent_type, size in self._sizes.items():
            # A millisecond for each record between two scans keeps their cost near 1 % of a core.
            if 0 < size.length < abs(until_ms - self.scheduler.queue(records, agent_type).rescanned_ms):
                self._rescan(agent_type)
        if notices.length:
            async for page in records.in_queue(NOTICE_QUEUE):
                for outdated in page:
                    self.executor.cancel_outdated(outdated)
                    self.scheduler.invalidate(records, outdated)
        if finished.length or dead.length or notices.length:
            await records.purge(until_ms)

    def backlogs(self) -> list[Backlog]:
        """The queues of the types hosted here."""
        found: dict[str, Backlog] = {}
        for agent_type, size in self._sizes.items():
            backlog = found.setdefault(without_uuids(agent_type), Backlog(without_uuids(agent_type)))
            backlog.depth += size.length
            if size.oldest_due_ms is not None:
                backlog.oldest_s = max(backlog.oldest_s, (now_ms() - size.oldest_due_ms) / 1_000)
        return list(found.values())

    def close(self) -> None:
        """The runtime begins to stop: start nothing more."""
        self.scheduler.close()
        self.executor.close()

    async def stop(self) -> None:
        """End all tasks, and serve no more requests."""
        self.close()
        self.channel.stopped = True
        await self._tasks.cancel_all()
        await self.events.flush()
