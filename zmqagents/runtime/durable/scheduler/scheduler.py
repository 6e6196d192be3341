"""Runs the durable messages of the agents whose home (SPEC.md section 8.6) is this process.

The home decides when a message runs (``due_queue.py``), and asks the process that has the agent to make the attempt
(``executor.py``). There are no leases: a message is running for as long as the process named in its record is alive.
Homes change with the hosts of a type, so its queue is then read again (``reader.py``). If two processes take themselves
for the home, the store lets one attempt finish.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from functools import partial
from types import NoneType
from typing import Protocol, TypeVar

from msgspec import Struct
from msgspec.structs import replace

from zmqagents.errors import StoreError, ZmqAgentsError
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.ids import AgentKey, NodeId, agent_type_of
from zmqagents.protocol.wire.records import Record
from zmqagents.runtime.calls.client import Failure, RpcClient
from zmqagents.runtime.cluster.view import ClusterView
from zmqagents.runtime.durable.execution.attempt import Dispatch
from zmqagents.runtime.durable.execution.executor import (
    CHECK_SIGNALS,
    INTERRUPT_JOB,
    RUN_MESSAGE,
    Executor,
    RunRequest,
)
from zmqagents.runtime.durable.execution.order import DispatchOrder
from zmqagents.runtime.durable.hosts.absent_types import unavailable_in
from zmqagents.runtime.durable.hosts.heartbeats import Liveness
from zmqagents.runtime.durable.scheduler.due_queue import DueQueue
from zmqagents.runtime.durable.scheduler.reader import Backlogs, BlockedWork, DueBatch, SchedulerLimits
from zmqagents.runtime.durable.scheduler.watchers import UnfinishedJobs, Watchers
from zmqagents.runtime.durable.store.journal_records import wake_parent
from zmqagents.runtime.durable.store.message import DurableMessage, Kind
from zmqagents.runtime.durable.store.storage import MessageStore, Swap, versioned
from zmqagents.runtime.operations.requests import UNREACHABLE, Handler, Operations, OperationSpec
from zmqagents.runtime.tasks import Tasks

logger = logging.getLogger("zmqagents")
T = TypeVar("T")


# -- insertion -----------------------------------------------------------------------------------------------------
# Saves a write for a job that can start at once: it is inserted as running.


class Insertion(MessageStore):
    """The one write that stores a new job, and the storage for an attempt at the job while it has version 0.

    If the attempt gets to its first write without waiting for anything, that write inserts the job. Otherwise the
    scheduler inserts it as queued. ``on_written`` is called when the write has ended, before the attempt continues.

    If the insertion fails, the attempt ends at once, or never begins. The job may be submitted again, and would
    otherwise start only after this attempt, behind later ones. If it is in the store, the stored job takes its place.
    """

    def __init__(self, records: MessageStore, job: DurableMessage, on_written: Callable[[Insertion], None]) -> None:
        self.store = records.store
        self.clock = records.clock
        self._records = records
        self.job = job
        """As it is written, once that has begun."""
        self._on_written = on_written
        self._write_ended: asyncio.Future[Sequence[bool]] | None = None
        self.is_applied = False
        self.is_scheduled = False
        """If it isn't, and the write has not failed, the stored job has to be announced."""
        self.error: StoreError | None = None

    def begin(self, job: DurableMessage | None = None, queue: str | None = None) -> asyncio.Future[Sequence[bool]]:
        """Start the write, unless it has begun; with ``queue``, into that instead of the job's own."""
        if self._write_ended is None:
            self.job = versioned(job or self.job)
            self._write_ended = self._records.insert_job(self.job, queue)
            self._write_ended.add_done_callback(self._written)
        return self._write_ended

    def _written(self, write: asyncio.Future[Sequence[bool]]) -> None:
        try:
            [self.is_applied] = write.result()
        except StoreError as error:
            self.error = error
        except asyncio.CancelledError:  # together with the attempt, at a stop
            self.error = StoreError("the request was interrupted while the job was being stored")
        self.has_rejected = not self.is_applied
        self._on_written(self)

    async def await_insertion(self) -> None:
        """See ``MessageStore``."""
        with suppress(StoreError):
            await self.begin()

    async def get(self, key: str) -> DurableMessage | None:
        """See ``MessageStore``."""
        await self.await_insertion()
        return await self._records.get(key)

    async def swap(self, old: DurableMessage, new: DurableMessage | None) -> Swap:
        """See ``MessageStore``."""
        if old.version:
            return await self._records.swap(old, new)
        is_first = self._write_ended is None and new is not None
        try:
            [is_applied] = await self.begin(new)
            if not is_applied:  # the key is taken
                return Swap(False, await self._records.get(old.key))
        except StoreError:  # the submitter gets the error
            return Swap(False, None)
        return Swap(True, self.job) if is_first else await self._records.swap(self.job, new)


def _begin_all(insertions: list[Insertion]) -> None:
    for insertion in insertions:
        insertion.begin()


# -- scheduler -----------------------------------------------------------------------------------------------------

LIMITS = SchedulerLimits()
FIRST_PAUSE_S = 0.05  # while a message makes no progress; it doubles
MAX_PAUSE_S = 2.0
NOTICE_S = 1.0  # the longest that a submitter waits for a busy home to be notified
WARN_EVERY_S = 60.0
FRESH_MS = 250  # a tool that changes a job in the store notifies its home only with the next sweep


MESSAGE_STORED = OperationSpec[str, None](f.Operation.MESSAGE_STORED, str, NoneType, background=True)
DUE_MESSAGES = OperationSpec[DueBatch, None](
    f.Operation.DUE_MESSAGES, DueBatch, NoneType, background=True, detached=True
)


def _notify(operations: Operations, tasks: Tasks, node_id: NodeId, spec: OperationSpec[T, None], argument: T) -> None:
    """Send a notice that may be lost."""

    async def send() -> None:
        await operations.try_ask(node_id, spec, argument, timeout_s=NOTICE_S)

    tasks.spawn(send(), tasks.context)


def notify_home(view: ClusterView, operations: Operations, tasks: Tasks, message: DurableMessage) -> None:
    """Have the message's home read its record, which a running attempt has changed."""
    home = view.home(message.agent)
    if home is not None and not view.lacks_replay(home):
        _notify(operations, tasks, home, MESSAGE_STORED, message.key)


class EventDeliverer(Protocol):
    """Delivers stored events; see ``EventRelay``."""

    def is_ours(self, message: DurableMessage) -> bool:
        """Whether this process is to deliver it."""

    def passed_over(self, message: DurableMessage) -> None:
        """An event that is not ours was read."""

    async def deliver(self, message: DurableMessage) -> DurableMessage | None:
        """Returns what the store holds afterwards."""


class DelayLog:
    """Logs why messages are late, at most once a minute."""

    def __init__(self) -> None:
        self._warned_s = -math.inf

    def warn(self, error: Exception) -> None:
        """The store or a host has failed."""
        now_s = asyncio.get_running_loop().time()
        if now_s - self._warned_s >= WARN_EVERY_S:
            self._warned_s = now_s
            logger.warning("jobs and reminders are delayed: %s", error)


class SchedulerServices(Struct, frozen=True, kw_only=True):
    """What a scheduler needs of its process."""

    view: ClusterView
    client: RpcClient
    operations: Operations
    executor: Executor
    liveness: Liveness
    tasks: Tasks
    group_of: Callable[[AgentKey], Hashable]
    store_identity: str
    send_as_call: Dispatch
    """Delivers a reminder to a host that can't make attempts."""
    warn: Callable[[Exception], None]


class Scheduler:
    """The queues of one process, for the messages in ``storage``. ``relay`` delivers its events, if it has any."""

    def __init__(self, services: SchedulerServices, storage: MessageStore, relay: EventDeliverer | None) -> None:
        self.storage = storage
        self.view = self._view = services.view
        self.liveness = self._liveness = services.liveness
        self._node = services.view.node
        self._client = services.client
        self._operations = services.operations
        self._executor = services.executor
        self._relay = relay
        self._send_as_call = services.send_as_call
        self.tasks = self._tasks = services.tasks
        self._store_identity = services.store_identity
        self._warn = services.warn
        self.group_of = services.group_of
        self.is_ceded = services.view.is_ceded
        self.hosts_digest = services.view.hosts_digest
        self.awaiting_store = services.executor.awaiting_store
        self.limits = LIMITS
        self.backlogs: Backlogs | None = Backlogs(storage, self.limits)
        self.blocked = BlockedWork(services.view, storage, self.announce)
        self._hosts: dict[str, NodeId] = {}
        """By key: the process that has been asked for an attempt."""
        self._awaited: set[str] = set()
        """The keys of the messages in flight that a handler waits for, and which may therefore overtake."""
        self._queues: dict[str, DueQueue] = {}
        """By agent type."""
        self.watchers = Watchers(self._view.own, self._home_of)
        self.unfinished = UnfinishedJobs(self._view, self._tasks)
        self._loop = asyncio.get_running_loop()
        self._starting: list[Insertion] = []
        """The new jobs whose attempts were started in this iteration of the event loop."""
        self._inserting: Counter[AgentKey] = Counter()
        """By agent: its new jobs that are being stored as queued. The queue learns of them only afterwards."""
        self._order = DispatchOrder(self._view.own, self._view.is_keyless)
        self.closed = False

    def handlers(self) -> list[Handler]:
        """The operations that it serves."""
        return [DUE_MESSAGES.served_by(self._receive)]

    def is_home(self, agent: AgentKey) -> bool:
        """Whether this process schedules the agent's messages."""
        view = self._view
        return not self.closed and view.home(agent) == view.own and not (view.ceded and view.is_ceded(agent))

    def _home_of(self, agent: AgentKey) -> NodeId | None:
        home = self._view.home(agent)
        return None if self.closed and home == self._view.own else home

    def is_ours(self, message: DurableMessage) -> bool:
        """Whether this process schedules the message."""
        if message.kind is Kind.EVENT and self._relay is not None:
            return not self.closed and self._relay.is_ours(message) and not self._view.is_ceded(message.agent)
        return self.is_home(message.agent)

    def passed_over(self, message: DurableMessage) -> None:
        """See ``Owner``. A job or reminder needs no check: its home asks the runner, which releases what it lacks."""
        if message.kind is Kind.EVENT and self._relay is not None:
            self._relay.passed_over(message)

    def queue(self, agent_type: str) -> DueQueue:
        """The queue of a type."""
        queue = self._queues.get(agent_type)
        if queue is None:
            queue = self._queues[agent_type] = DueQueue(agent_type, self.storage, self.backlogs, self._tasks, self)
        return queue

    async def release_blocked(self, agent_type: str) -> None:
        """See ``Owner``."""
        await self.blocked.release_own(agent_type, self.is_ours)

    def rescan(self, agent_type: str) -> None:
        """Others may have stored messages of the type. Start no new one before its queue has been read again."""
        self.queue(agent_type).rescan()
        self.unfinished.forget(agent_type)

    def queues(self) -> list[DueQueue]:
        """The queues that have been read."""
        return [queue for queue in self._queues.values() if queue.reader.complete_ms >= 0]

    def remove_types(self, agent_types: set[str]) -> None:
        """Drop the queues of types that are no longer hosted here."""
        for agent_type in agent_types & self._queues.keys():
            self._queues.pop(agent_type).close()

    # -- the other hosts of a type ------------------------------------------------------------------------------

    def is_leader(self, agent_type: str) -> bool:
        """Whether this process reads the type's queue for the other hosts, or has to read it for itself."""
        leader = self._view.leader(agent_type)
        return leader is None or leader == self._view.own or not self._view.reads_backlogs(leader)

    def is_split(self) -> bool:
        """See ``ClusterView``."""
        return self._view.is_split

    def may_use_backlogs(self, agent_type: str) -> bool:
        """Whether every host that runs the type's jobs reads backlogs."""
        return self._view.may_use_backlogs(agent_type)

    def share(self, batch: DueBatch) -> None:
        """Send each other host its part of what the leader has read."""
        view = self._view
        if view.leader(batch.agent_type) != self._view.own:
            return
        by_host: dict[NodeId | None, list[DurableMessage]] = {host: [] for host in view.hosts(batch.agent_type)}
        for message in batch.messages:
            by_host.setdefault(view.home(message.agent), []).append(message)
        for host, messages in by_host.items():
            if host is not None and host != self._view.own and self._view.reads_backlogs(host):
                self._notify_peer(host, DUE_MESSAGES, replace(batch, messages=messages))

    async def _receive(self, batch: DueBatch) -> None:
        if (queue := self._queues.get(batch.agent_type)) is not None:
            queue.reader.receive(batch)

    def _notify_peer(self, node_id: NodeId, operation: OperationSpec[T, None], argument: T) -> None:
        _notify(self._operations, self._tasks, node_id, operation, argument)

    # -- writes other than those of attempts --------------------------------------------------------------------

    def insert(self, job: DurableMessage, then: Callable[[Insertion], None]) -> None:
        """Store a new job unless its key is taken, and schedule it. ``then`` is called once the write has ended.

        If the agent ``is_ceded``, ``require_own`` must precede this.
        """
        queue = self.queue(agent_type_of(job.agent))
        self.unfinished.note(job.key, job)
        if job.agent in self._inserting or not (self._is_here(job.agent) and queue.can_start(job)):
            backlog = queue.backlog_for(job)
            on_written = partial(self._inserted_queued, then, in_backlog=backlog is not None)
            Insertion(self.storage, job, on_written).begin(queue=backlog)
            self._inserting[job.agent] += 1
            return
        insertion = Insertion(self.storage, job, partial(self._inserted_started, then, queue))
        queue.start_new(job, insertion)
        if not self._starting:
            self._loop.call_soon(self._await_first_steps)
        self._starting.append(insertion)

    def _await_first_steps(self) -> None:
        """The attempts' tasks are scheduled by now, and run before the callback. Those that must wait are queued."""
        self._loop.call_soon(_begin_all, self._starting)
        self._starting = []

    def _inserted_started(self, then: Callable[[Insertion], None], queue: DueQueue, insertion: Insertion) -> None:
        job = insertion.job
        if not insertion.is_applied:
            self._executor.cancel_outdated(replace(job, version=0))  # the attempt may be waiting for its turn
        # During the write, the home may have changed, or the attempt may have ended without running the job.
        insertion.is_scheduled = insertion.is_applied and self.is_home(job.agent) and queue.is_delivering(job.key)
        then(insertion)

    def _inserted_queued(self, then: Callable[[Insertion], None], insertion: Insertion, *, in_backlog: bool) -> None:
        agent = insertion.job.agent
        self._inserting[agent] -= 1
        if not self._inserting[agent]:
            del self._inserting[agent]
        insertion.is_scheduled = insertion.is_applied and self.is_home(agent)
        if insertion.is_scheduled:
            self.written(insertion.job, in_backlog=in_backlog)
        then(insertion)

    async def require_own(self, agent: AgentKey) -> None:
        """See ``Liveness``."""
        await self._liveness.require_own(agent)

    def _is_here(self, agent: AgentKey) -> bool:
        """Whether this process is the agent's home, and probably its host."""
        host = self._node.agents.known(agent)
        is_here = host == self._view.own or (host is None and not self._view.is_keyless(agent))
        return is_here and self.is_home(agent)

    def written(self, message: DurableMessage, *, in_backlog: bool = False) -> None:
        """A message has been stored or changed by something other than an attempt."""
        key = message.key
        self.watchers.forget(key)
        self.unfinished.note(key, message)
        self.queue(agent_type_of(message.agent)).changed(key, message, in_backlog=in_backlog)
        if message.state == "cancelled":
            self._withdraw(message)
        if message.has_outcome:
            self.watchers.notify(key, message)
            self._notify_parent(message)

    def _notify_parent(self, child: DurableMessage) -> None:
        if child.parent is not None:
            self._tasks.spawn(self._wake_parent(child), self._tasks.context)

    async def _wake_parent(self, child: DurableMessage) -> None:
        with suppress(StoreError):  # a waiting parent also checks its children now and then
            parent = await wake_parent(self.storage, child)
            if parent is not None and parent.state == "running":
                self._notify_peer(parent.runner, CHECK_SIGNALS, parent.key)
            elif parent is not None:
                await self.announce(parent)

    def _withdraw(self, message: DurableMessage) -> None:
        """An attempt that still waits for its turn would find out only then that its job has ended."""
        host = self._hosts.get(message.key)
        if host is not None and message.kind is Kind.JOB:
            self._notify_peer(host, INTERRUPT_JOB, message.key)

    async def announce(self, message: DurableMessage) -> None:
        """As ``written``, for a request that may have reached a former home. The present one is notified."""
        self.written(message)
        home = self._view.home(message.agent)
        if home is None or home == self._view.own or self._view.lacks_jobs(home):
            return
        # If this is lost, the home's next sweep finds the message.
        await self._operations.try_ask(home, MESSAGE_STORED, message.key, timeout_s=NOTICE_S)

    def invalidate(self, message: DurableMessage) -> None:
        """The store no longer holds this version of a message."""
        self.queue(agent_type_of(message.agent)).changed(message.key, None)
        self.unfinished.note(message.key, None)
        self.watchers.notify(message.key, None)

    def expedite(self, job: DurableMessage) -> None:
        """A handler waits for the job, and may be what the agent's earlier jobs wait for."""
        if self.is_home(job.agent) and self.queue(agent_type_of(job.agent)).expedite(job):
            self.let_overtake(job.key)

    def let_overtake(self, key: str) -> None:
        """As ``expedite``, for a job that is in flight."""
        self._awaited.add(key)

    def host_of(self, key: str) -> NodeId:
        """The process that has been asked for an attempt at the message; empty if there is none."""
        return self._hosts.get(key, b"")

    def known(self, agent: AgentKey, key: str) -> DurableMessage | None:
        """The job, if this process has only just started or finished it, so that reading it would add nothing."""
        if (recent := self.watchers.recent(key)) is not None:
            return recent
        job = self._executor.running(key)
        is_fresh = job is not None and self.storage.clock.now_ms() - job.started_ms < FRESH_MS
        return job if is_fresh and self.is_home(agent) and self.queue(agent_type_of(agent)).is_delivering(key) else None

    def close(self) -> None:
        """Start nothing more; the next homes do."""
        self.closed = True
        for queue in self._queues.values():
            queue.close()
        self.watchers.homes_changed()

    # -- delivery -----------------------------------------------------------------------------------------------

    async def deliver(self, storage: MessageStore, key: str, message: DurableMessage | None) -> DurableMessage | None:
        """See ``Owner``."""
        self.unfinished.note(key, None)
        try:
            message = await self._run_while_due(storage, key, message)
        finally:
            self._order.remove(key)
            self._hosts.pop(key, None)
            self._awaited.discard(key)
        if message is not None and not message.version:  # a new job whose attempt ended before its first write
            with suppress(StoreError):
                message = await storage.get(key)
        self.unfinished.note(key, message)
        self.watchers.notify(key, message)
        if message is not None and message.parent is not None and message.has_outcome:
            self._notify_parent(message)
        return message

    async def _run_while_due(
        self, storage: MessageStore, key: str, message: DurableMessage | None
    ) -> DurableMessage | None:
        pause_s = FIRST_PAUSE_S
        while not self.closed:
            try:
                before = message = message or await storage.get(key)
                # A job that is not stored yet was due a moment ago, and ``_may_go`` checks its home.
                if message is not None and (not message.version or self._is_due(storage, message)):
                    message = await self._attempt(storage, message)
                if before is None or message is None or not self._is_due(storage, message):
                    break
                # It is still due. If nothing has changed, or its commit was lost, a retry at once would only spin.
                has_progressed = message.version != before.version and message.lost_commits == before.lost_commits
                if has_progressed:
                    continue
            except UNREACHABLE:  # its host was lost, perhaps after a write: read it again
                message = None
            except ZmqAgentsError as error:
                self._warn(error)
                if unavailable_in(error) is None:  # it may be the only one that fails, whereas an outage holds all
                    self._order.remove(key)
                message = None
            if storage.has_rejected and message is not None and not message.version:
                message = None  # a stored job takes its place at once, or later ones would overtake it
                continue
            if isinstance(storage, Insertion) and storage.error is not None and message is None:
                return None
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, MAX_PAUSE_S)
        return message

    def _is_due(self, storage: MessageStore, message: DurableMessage) -> bool:
        return message.is_pending and message.due_ms <= storage.clock.now_ms() and self.is_ours(message)

    async def _attempt(self, storage: MessageStore, message: DurableMessage) -> DurableMessage | None:
        """Have the agent's process make an attempt, or wait for the one that is under way.

        A message that would overtake another is returned unchanged: waiting for that could block its agent's move.
        """
        if message.kind is Kind.EVENT and self._relay is not None:
            return await self._relay.deliver(message)
        if message.cleanup is not None:  # so that its callers read its state, rather than wait for this attempt
            self.queue(agent_type_of(message.agent)).changed(message.key, message)
        agent = message.agent
        if self._order.has_held(agent):
            await self._order.wait(message)
        try:
            if message.state == "running" and self._liveness.is_reachable(message):  # a former home has started it
                latest = await self._await_runner(storage, message)
            elif self._node.agents.enter_active(agent, message.type_name):  # the usual case, which needs no route
                try:
                    may_go = self._may_go(storage, message, self._view.own)
                    latest = await self._executor.run(storage, message) if may_go else message
                finally:
                    self._client.left(agent)
            else:
                latest = await self._follow_agent(storage, message)
        except (ZmqAgentsError, *UNREACHABLE):
            self._order.hold(message)
            raise
        if latest is not None and self._is_due(storage, latest):
            self._order.hold(latest)
        return latest

    async def _await_runner(self, storage: MessageStore, message: DurableMessage) -> DurableMessage | None:
        self._order.hold(message)
        if not self._may_go(storage, message, message.runner):
            return message
        return (await self._operations.ask(message.runner, RUN_MESSAGE, self._request(storage, message))).latest

    async def _follow_agent(self, storage: MessageStore, message: DurableMessage) -> DurableMessage | None:
        route = self._client.route_to(message.agent, None, message.type_name)
        self._order.hold(message)
        here = partial(self._run_here, storage, message)
        return await self._client.follow(route, here, partial(self._run_there, storage, message))

    async def _run_here(self, storage: MessageStore, message: DurableMessage) -> DurableMessage | None:
        may_go = self._may_go(storage, message, self._view.own)
        return await self._executor.run(storage, message) if may_go else message

    async def _run_there(
        self, storage: MessageStore, message: DurableMessage, host: Record
    ) -> DurableMessage | Failure | None:
        if not message.version:  # another process can run only what is stored
            return await storage.get(message.key)
        if not self._may_go(storage, message, host.node_id):
            return message
        if self._view.lacks_jobs(host.node_id):  # release 0.1.0: the attempt is made here, and its handler is a call
            if message.kind is not Kind.REMINDER:
                raise self._view.unsupported(host.node_id, message.agent)
            return await self._executor.run(storage, message, self._send_as_call)
        if message.cleanup is not None and self._view.lacks_replay(host.node_id):  # it would carry on with the job
            reason = f"{self._node.label(host.node_id)} needs zmqagents 0.4.0 for it"
            return (await storage.swap(message, message.dead_lettered(reason, storage.clock.now_ms()))).latest
        request = self._request(storage, message)
        result = await self._operations.send(
            host, RUN_MESSAGE, request, agent=message.agent, type_name=message.type_name
        )
        if isinstance(result, f.Reply):
            return RUN_MESSAGE.decode(result.payload).latest
        self._order.hold(message)  # it is no longer at that host, and later ones must wait while it finds the next
        return result

    def _may_go(self, storage: MessageStore, message: DurableMessage, host: NodeId) -> bool:
        """The home may have changed during a wait, and only the present one knows the order."""
        if storage.has_rejected and not message.version:  # it holds the place of the job that was submitted again
            return False
        is_serial = self._executor.is_serial(message.agent) and message.key not in self._awaited
        if not self.is_home(message.agent) or not self._order.admit(message, host, is_serial=is_serial):
            return False
        self._hosts[message.key] = host
        self.watchers.dispatched(message.key)
        return True

    def _request(self, storage: MessageStore, message: DurableMessage) -> RunRequest:
        return RunRequest(self._store_identity, storage.name, message.header())
