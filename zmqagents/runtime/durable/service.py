"""The durable work of one started runtime: its lifecycle, taking over queues when hosts change, and forgetting."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from types import NoneType

from zmqagents.errors import StateError, StoreError, UnsupportedError, ZmqAgentsError
from zmqagents.protocol.members.membership import MemberChange
from zmqagents.protocol.wire.frames import Operation
from zmqagents.protocol.wire.ids import AgentKey, NodeId, agent_type_of
from zmqagents.protocol.wire.records import STORES_EVENTS
from zmqagents.runtime.cluster.view import ClusterView
from zmqagents.runtime.durable.attempt.executor import Executor
from zmqagents.runtime.durable.attempt.handler import current_attempt
from zmqagents.runtime.durable.core.message import DurableMessage
from zmqagents.runtime.durable.events.publisher import DurableEvents
from zmqagents.runtime.durable.hosts.failovers import SessionChecks
from zmqagents.runtime.durable.hosts.heartbeats import Liveness
from zmqagents.runtime.durable.housekeeping import AgentExpiry, EventUpkeep, Housekeeper, Sweeper
from zmqagents.runtime.durable.jobs.client import JobClient
from zmqagents.runtime.durable.jobs.server import JobServer
from zmqagents.runtime.durable.parts import PartBuffers
from zmqagents.runtime.durable.reminders import LegacyReminders, ReminderClient
from zmqagents.runtime.durable.retention import UserDeletion, delete_agent, owns_anything
from zmqagents.runtime.durable.scheduler.routing import SchedulerServices
from zmqagents.runtime.durable.scheduler.scheduler import Scheduler
from zmqagents.runtime.durable.withdrawal import Withdrawal
from zmqagents.runtime.operations.requests import UNREACHABLE, Handler, Operations, OperationSpec
from zmqagents.runtime.serialization.exceptions import AgentNotFound
from zmqagents.runtime.tasks import Tasks
from zmqagents.runtime.telemetry.stats import Backlog
from zmqagents.state.group_commit import GroupCommit

RETRY_S = 1.0

FORGET_MESSAGES = OperationSpec[tuple[AgentKey, str], None](
    Operation.FORGET_MESSAGES, tuple[str, str], NoneType, background=True
)
"""Its argument is the agent, and the key of a message whose handler must go on, since it is the caller."""
FORGET_USER = OperationSpec[str, int](Operation.FORGET_USER, str, int, background=True)


@dataclass(frozen=True, slots=True)
class RecordWork:
    """The parts that exist only if the store has records."""

    scheduler: Scheduler
    sweeper: Sweeper
    upkeep: EventUpkeep
    job_server: JobServer


class StoreWork:
    """What a process with a store does as a home. ``records`` is None for a custom store that has only rows."""

    def __init__(
        self,
        services: SchedulerServices,
        store: GroupCommit,
        records: RecordWork | None,
        legacy: LegacyReminders,
        parts: PartBuffers,
    ) -> None:
        self._parts = parts
        self._services = services
        self._view = services.view
        self._store = store
        self.records = records
        self._legacy = legacy
        self._schedulers = [legacy.scheduler] if records is None else [records.scheduler, legacy.scheduler]
        self._seen: object = None
        self._placements: dict[str, object] = {}
        """Who hosted each of our types when its queue was last read."""
        self._stale: set[str] = set()
        """The types that have yet to be taken over."""
        self._taking_over: asyncio.Task[None] | None = None
        self._is_closed = False

    def hosts_changed(self) -> None:
        """Read the queues of our types again if their homes may have changed."""
        seen = self._view.version, self._view.is_ceded, self._view.is_split, self._view.refutations
        if seen == self._seen or not self._view.is_active:
            return
        self._seen = seen
        placements = self._current_placements()
        changed = [name for name, placement in placements.items() if self._placements.get(name) != placement]
        # A type whose instance another process has registered too stays: we may become its home again.
        still_pinned = set(map(agent_type_of, self._view.node.record.pinned))
        unregistered = self._placements.keys() - placements.keys() - still_pinned
        self._placements = placements
        if self.records is not None:
            self._reschedule(self.records, changed)
        for scheduler in self._schedulers:
            scheduler.remove_types(unregistered)
        self._stale = (self._stale | set(changed)) - unregistered
        if self._stale and (self._taking_over is None or self._taking_over.done()):
            self._taking_over = self._services.tasks.spawn(self._take_over(), self._services.tasks.context)

    def _current_placements(self) -> dict[str, object]:
        """For each type that has agents at home here, all that determines who may be storing its messages."""
        view = self._view
        contact = view.is_split, view.refutations
        pins: dict[str, set[AgentKey]] = {}
        for agent in view.node.record.pinned:
            if view.home(agent) == view.own:
                pins.setdefault(agent_type_of(agent), set()).add(agent)
        return {
            name: (view.hosts_digest(name), set(view.claimants(name)), pins.get(name), view.is_ceded, contact)
            for name in view.node.record.types.keys() | pins.keys()
        }

    def _reschedule(self, records: RecordWork, changed: Collection[str]) -> None:
        records.upkeep.wake()
        if records.scheduler.watchers.stand_ins:  # their jobs may have a home now, also of a type that isn't ours
            records.scheduler.watchers.homes_changed()
        for agent_type in changed:
            records.scheduler.rescan(agent_type)  # at once, so that new jobs don't overtake stored ones
        if self._placements:
            records.sweeper.start(list(self._placements))

    async def _take_over(self) -> None:
        while self._stale and not self._is_closed:
            if self.records is not None:
                self.records.scheduler.watchers.homes_changed()
            self._services.executor.release_misplaced()
            stale = self._stale
            self._stale = set()
            for agent_type in stale:
                try:
                    await self._legacy.take_over(agent_type)
                except (ZmqAgentsError, *UNREACHABLE) as error:  # the store is down, or a reminder's home has gone
                    self._services.warn(error)
                    self._stale.add(agent_type)
                    await asyncio.sleep(RETRY_S)

    async def forget(self, agent: AgentKey, spared: str, *, with_state: bool = False) -> None:
        """Delete all that the agent owns, and stop its handlers except that of the key ``spared``."""
        await self._services.liveness.require_own()
        records = self.records
        running: list[DurableMessage] = []

        async def on_deleted(messages: list[DurableMessage]) -> None:
            self._invalidate(messages)
            running.extend(one for one in messages if one.is_running and one.key != spared)

        storage = None if records is None else records.scheduler.storage
        if records is not None and records.scheduler.backlogs is not None:
            records.scheduler.backlogs.release(agent)
        try:
            names = await delete_agent(
                self._store, storage, agent, with_state=with_state, on_deleted=on_deleted, is_home=not with_state
            )
        except StoreError as error:
            raise StateError(f"the state of {agent} was not deleted: {error}") from error
        self._legacy.deleted(agent, names)
        if records is not None:
            await records.job_server.interrupt_all(running)

    async def forget_unhosted(self, agent: AgentKey) -> bool:
        """Delete an agent whose type has no host. False if this store has nothing of it: its own may be another."""
        try:
            if self.records is None or not await owns_anything(self._store, agent):
                return False
        except StoreError as error:
            raise StateError(f"the state of {agent} was not deleted: {error}") from error
        await self.forget(agent, "", with_state=True)
        return True

    async def forget_user(self, user_id: str, drop: Callable[[AgentKey], Awaitable[None]]) -> int:
        """As ``UserDeletion.run``."""
        await self._services.liveness.require_own()
        records = self.records

        async def on_deleted(messages: list[DurableMessage]) -> None:
            if records is not None:
                self._invalidate(messages)
                await records.job_server.interrupt_all([one for one in messages if one.is_running])

        try:
            return await UserDeletion(self._store, user_id, on_deleted, drop).run()
        except StoreError as error:
            raise StateError(f"a user's data was not fully deleted: {error}") from error

    def _invalidate(self, deleted: list[DurableMessage]) -> None:
        """Drop the streamed parts of deleted messages, and remove the messages from the scheduler."""
        for message in deleted:
            self._parts.drop(message.key)
            if self.records is not None:
                self.records.scheduler.invalidate(message)

    def close(self) -> None:
        """Start nothing more; the next homes do."""
        self._is_closed = True
        for scheduler in self._schedulers:
            scheduler.close()


@dataclass(kw_only=True)
class DurableService:
    """Jobs, reminders and stored events. They run in ``tasks``, which don't count for idleness."""

    view: ClusterView
    operations: Operations
    tasks: Tasks
    jobs: JobClient
    reminders: ReminderClient
    events: DurableEvents
    executor: Executor
    liveness: Liveness
    housekeeper: Housekeeper
    expiry: AgentExpiry
    stored: StoreWork | None
    """None without a store."""
    withdrawal: Withdrawal | None
    """None without a store, and in a guest."""
    session_checks: SessionChecks | None
    """None unless the store is a server."""
    served: list[Handler]
    """The operation handlers of its parts."""
    delete_instance: Callable[[AgentKey], Awaitable[None]]
    """Has an agent's host delete its instance and its state."""

    @property
    def records(self) -> RecordWork | None:
        """None without a store that has records."""
        return None if self.stored is None else self.stored.records

    def handlers(self) -> list[Handler]:
        """The operations that it serves."""
        forgetting = [FORGET_MESSAGES.served_by(self._forget_here), FORGET_USER.served_by(self._forget_user_here)]
        return [*forgetting, *self.served]

    def backlogs(self) -> list[Backlog]:
        """The due and the blocked messages of the types hosted here, as last measured."""
        return [] if self.records is None else self.records.sweeper.backlogs()

    # -- start and stop ----------------------------------------------------------------------------------------

    async def open(self) -> None:
        """Prepare what must precede this process's join. Raises StoreError or ConfigError."""
        await self.liveness.open()
        if self.records is not None:
            await self.records.upkeep.start()

    def start(self) -> None:
        """This process has joined."""
        self.liveness.hosts_changed()
        if self.stored is not None:
            self.stored.hosts_changed()
        self.liveness.start(on_change=self.hosts_changed, on_lapse=self.executor.abandon_superseded)
        if self.withdrawal is not None:
            self.withdrawal.start()

    def hosts_changed(self) -> None:
        """Our registrations or the hosts have changed, or the store's owner."""
        self.liveness.hosts_changed()
        if self.view.is_ceded:
            self.executor.return_unstarted()
        if self.stored is not None:
            self.stored.hosts_changed()
        self.expiry.poll()

    def member_changed(self, change: MemberChange) -> None:
        """A member has joined, changed or gone."""
        self.events.member_changed(change)
        self.liveness.member_changed(change)
        if self.session_checks is not None:
            self.session_checks.member_changed(change)

    def close(self) -> None:
        """The runtime begins to stop: start nothing more."""
        self.housekeeper.close()
        if self.stored is not None:
            self.stored.close()
        self.executor.close()
        self.liveness.announce_stop()

    async def stop(self) -> None:
        """End all tasks, serve no more requests, and end this process's heartbeat."""
        self.close()
        self.operations.is_closed = True
        await self.tasks.cancel_all()
        await self.events.flush()
        self.liveness.close()

    # -- forgetting --------------------------------------------------------------------------------------------

    async def forget(self, agent: AgentKey) -> bool:
        """Have the agent's home delete all that it owns. Returns whether its host has yet to delete its state."""
        try:
            home = await self.view.home_of(agent)
        except AgentNotFound:  # its type may be retired
            if self.stored is None or not await self.stored.forget_unhosted(agent):
                raise
            return False
        if not self.view.lacks_jobs(home):
            own = current_attempt.get()
            await self.jobs.at_home(agent, FORGET_MESSAGES, (agent, own.key if own else ""))
        elif not self.view.is_quiet(home):  # release 0.1.0 stores only reminders, and a quiet member nothing
            with suppress(StateError):  # it has no store
                for reminder in await self.reminders.of(agent):
                    await self.reminders.cancel(agent, reminder.name)
        return True

    async def _forget_here(self, argument: tuple[AgentKey, str]) -> None:
        if self.stored is not None:
            await self.stored.forget(*argument)

    async def forget_user(self, user_id: str) -> None:
        """Have one member delete a user's data from each store of the cluster. Raises StateError if there is none."""
        view = self.view
        deleters: dict[str, list[NodeId]] = {}
        for member in (view.node.record, *view.members()):
            for store in (feature for feature in member.features if feature.startswith(STORES_EVENTS)):
                deleters.setdefault(store, []).extend(() if view.lacks_replay(member.node_id) else [member.node_id])
        if not deleters:
            raise StateError("a user can't be deleted while no process with a store is running")
        if not all(deleters.values()):
            raise UnsupportedError("deleting a user needs zmqagents 0.4.0 or later in a process with the store")
        for members in deleters.values():
            await self.operations.ask(members[0], FORGET_USER, user_id)

    async def _forget_user_here(self, user_id: str) -> int:
        return 0 if self.stored is None else await self.stored.forget_user(user_id, self._drop_if_hosted)

    async def _drop_if_hosted(self, agent: AgentKey) -> None:
        if self.view.is_hosted(agent_type_of(agent)):
            await self.delete_instance(agent)
