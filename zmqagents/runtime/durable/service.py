"""The durable work of one started runtime: its lifecycle, and taking over queues when hosts change."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from types import NoneType

from zmqagents.errors import StateError, StoreError, ZmqAgentsError
from zmqagents.protocol.wire.frames import Operation
from zmqagents.protocol.wire.ids import AgentKey, agent_type_of
from zmqagents.protocol.wire.records import Phase
from zmqagents.runtime.cluster.view import ClusterView
from zmqagents.runtime.durable.events.publisher import DurableEvents
from zmqagents.runtime.durable.events.upkeep import EventUpkeep
from zmqagents.runtime.durable.execution.attempt import current_attempt
from zmqagents.runtime.durable.execution.executor import Executor
from zmqagents.runtime.durable.hosts.heartbeats import Liveness
from zmqagents.runtime.durable.jobs.client import JobClient
from zmqagents.runtime.durable.jobs.server import JobServer
from zmqagents.runtime.durable.reminders import ReminderFormats, ReminderService
from zmqagents.runtime.durable.retention import delete_agent
from zmqagents.runtime.durable.scheduler.scheduler import Scheduler
from zmqagents.runtime.durable.scheduler.sweeper import Sweeper
from zmqagents.runtime.durable.store.message import DurableMessage
from zmqagents.runtime.durable.store.storage import MessageStore
from zmqagents.runtime.operations.requests import UNREACHABLE, Operations, OperationSpec
from zmqagents.runtime.tasks import Tasks
from zmqagents.state import Store

RETRY_S = 1.0


FORGET_MESSAGES = OperationSpec[tuple[AgentKey, str], None](
    Operation.FORGET_MESSAGES, tuple[str, str], NoneType, background=True
)


class DurableService:
    """Jobs, reminders and stored events. They run in ``tasks``, which don't count for idleness."""

    def __init__(
        self,
        view: ClusterView,
        operations: Operations,
        tasks: Tasks,
        *,
        liveness: Liveness,
        store: Store | None,
        records: MessageStore | None,
        scheduler: Scheduler,
        executor: Executor,
        events: DurableEvents,
        upkeep: EventUpkeep | None,
        formats: ReminderFormats | None,
        job_server: JobServer,
        jobs: JobClient,
        reminders: ReminderService,
    ) -> None:
        self._view = view
        self._liveness = liveness
        self._node = view.node
        self._operations = operations
        self._tasks = tasks
        self._store = store
        self.records = records
        self.scheduler = scheduler
        self.executor = executor
        self.events = events
        self._upkeep = upkeep
        self._formats = formats
        self._server = job_server
        self.jobs = jobs
        self.reminders = reminders
        self.sweeper = Sweeper(scheduler, executor, records, tasks)
        self._directory_version = -1
        self._views: dict[str, object] = {}
        """Who hosted each of our types when its queue was last read."""
        self._stale: set[str] = set()
        self._taking_over: asyncio.Task[None] | None = None
        operations.serve(FORGET_MESSAGES, self._forget)

    async def start(self) -> None:
        """Before this process joins. Raises StoreError."""
        if self._upkeep is not None:
            await self._upkeep.load()
            self._tasks.spawn(self._upkeep.run(), self._tasks.context)

    async def forget(self, agent: AgentKey) -> None:
        """Delete all that the agent owns but its state, which its host deletes."""
        home = await self._view.home_of(agent)
        if not self._view.lacks_jobs(home):
            own = current_attempt.get()
            await self.jobs.at_home(agent, FORGET_MESSAGES, (agent, own.key if own else ""))
        elif not self._view.is_quiet(home):
            with suppress(StateError):  # it has no store
                for reminder in await self.reminders.of(agent):
                    await self.reminders.cancel(agent, reminder.name)

    async def _forget(self, argument: tuple[AgentKey, str]) -> None:
        agent, spared = argument
        if self._store is None:
            return
        running: list[DurableMessage] = []

        async def on_deleted(messages: list[DurableMessage]) -> None:
            running.extend(message for message in messages if message.state == "running" and message.key != spared)
            for message in messages:
                if self.records is not None:
                    self.scheduler.invalidate(self.records, message)

        try:
            names = await delete_agent(self._store, self.records, agent, with_state=False, on_deleted=on_deleted)
        except StoreError as error:
            raise StateError(f"the state of {agent} was not deleted: {error}") from error
        self.reminders.rows_deleted(agent, names)
        await self._server.interrupt_all(running)

    def hosts_changed(self) -> None:
        """Read the queues of our types again if their homes may have changed."""
        directory, record = self._node.directory, self._node.record
        if self._formats is None or directory.version == self._directory_version or record.phase is not Phase.ACTIVE:
            return
        self._directory_version = directory.version
        if self._upkeep is not None:
            self._upkeep.wake()
        if self.scheduler.watchers.stand_ins:
            self.scheduler.watchers.homes_changed()
        pins: dict[str, set[AgentKey]] = {}
        for key in filter(self.scheduler.is_home, record.pinned):
            pins.setdefault(agent_type_of(key), set()).add(key)
        views: dict[str, object] = {
            name: (directory.view(name), set(directory.claimants(name)), pins.get(name))
            for name in record.types.keys() | pins.keys()
        }
        for name in (name for name, view in views.items() if self._views.get(name) != view):
            self._stale.add(name)
            self._rescan(name)  # at once, so that new jobs don't overtake stored ones
        if unregistered := self._views.keys() - views.keys() - set(map(agent_type_of, record.pinned)):
            self._stale -= unregistered
            self.scheduler.remove_types(unregistered)
        self._views = views
        if self._stale and (self._taking_over is None or self._taking_over.done()):
            self._taking_over = self._tasks.spawn(self._take_over(self._formats), self._tasks.context)
        if views:
            self.sweeper.start(list(views))

    async def _take_over(self, formats: ReminderFormats) -> None:
        while self._stale and not self.scheduler.closed:
            self.scheduler.watchers.homes_changed()
            self.executor.release_misplaced()
            stale, self._stale = self._stale, set()
            for agent_type in stale:
                try:
                    await formats.take_over(agent_type)
                except (ZmqAgentsError, *UNREACHABLE) as error:
                    self.scheduler.warn(error)
                    self._stale.add(agent_type)
                    await asyncio.sleep(RETRY_S)

    def _rescan(self, agent_type: str) -> None:
        if self.records is not None:
            self.scheduler.queue(self.records, agent_type).rescan()

    def close(self) -> None:
        """The runtime begins to stop: start nothing more."""
        self.scheduler.close()
        self.executor.close()
        self._liveness.announce_stop()

    async def stop(self) -> None:
        """End all tasks, and serve no more requests."""
        self.close()
        self._operations.is_closed = True
        await self._tasks.cancel_all()
        await self.events.flush()
