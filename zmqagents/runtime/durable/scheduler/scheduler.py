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
from collections.abc import Callable, Hashable
from contextlib import suppress
from types import NoneType
from typing import Protocol, TypeVar

from msgspec.structs import replace

from zmqagents.errors import StoreError, ZmqAgentsError
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.ids import AgentKey, NodeId, agent_type_of
from zmqagents.protocol.wire.records import BACKLOGS
from zmqagents.runtime.calls.client import RpcClient
from zmqagents.runtime.durable.blocked import BlockedWork
from zmqagents.runtime.durable.homes import Homes
from zmqagents.runtime.durable.message import DurableMessage, Kind
from zmqagents.runtime.durable.scheduler.attempt import Dispatch
from zmqagents.runtime.durable.scheduler.backlogs import Backlogs
from zmqagents.runtime.durable.scheduler.dispatch_order import DispatchOrder
from zmqagents.runtime.durable.scheduler.due_queue import DueQueue
from zmqagents.runtime.durable.scheduler.executor import INTERRUPT_JOB, RUN_MESSAGE, Executor, RunRequest
from zmqagents.runtime.durable.scheduler.insertion import Insertion
from zmqagents.runtime.durable.scheduler.reader import DueBatch
from zmqagents.runtime.durable.scheduler.watchers import Watchers
from zmqagents.runtime.durable.storage import MessageStore, Storage, Swap
from zmqagents.runtime.operations import UNREACHABLE, Operations, OperationSpec
from zmqagents.runtime.tasks import Tasks

logger = logging.getLogger("zmqagents")

FIRST_PAUSE_S, MAX_PAUSE_S = 0.05, 2.0  # while a message makes no progress
NOTICE_S = 1.0  # the longest that a submitter waits for a busy home to be notified
WARN_EVERY_S = 60.0

T = TypeVar("T")

MESSAGE_STORED = OperationSpec[str, None](f.Operation.MESSAGE_STORED, str, NoneType, background=True)
DUE_MESSAGES = OperationSpec[DueBatch, None](
    f.Operation.DUE_MESSAGES, DueBatch, NoneType, background=True, detached=True
)


class EventDeliverer(Protocol):
    """Delivers stored events; see ``EventRelay``."""

    def is_ours(self, message: DurableMessage) -> bool:
        """Whether this process is to deliver it."""

    async def deliver(self, message: DurableMessage) -> DurableMessage | None:
        """Returns what the store holds afterwards."""


class Scheduler:
    """The queues of one process. ``send_as_call`` delivers a reminder to a host that can't make attempts."""

    def __init__(
        self,
        homes: Homes,
        client: RpcClient,
        operations: Operations,
        executor: Executor,
        tasks: Tasks,
        *,
        records: MessageStore | None,
        group_of: Callable[[AgentKey], Hashable],
        store_identity: str,
        relay: EventDeliverer | None,
        send_as_call: Dispatch,
    ) -> None:
        self._homes = homes
        self._node = homes.node
        self._client = client
        self._operations = operations
        self._executor = executor
        self._relay = relay
        self._send_as_call = send_as_call
        self._tasks = tasks
        self._store_identity = store_identity
        self.group_of = group_of
        self.awaiting_store = executor.awaiting_store
        self.backlogs = None if records is None else Backlogs(records)
        self._blocked = None if records is None else BlockedWork(self._node, records, self.announce)
        self._hosts: dict[str, NodeId] = {}
        """By key: the process that has been asked for an attempt."""
        self._queues: dict[tuple[str, str], DueQueue] = {}
        self.watchers = Watchers(self._node.node_id, self._home_of)
        self._order = DispatchOrder(self._node.node_id, self._node.directory.is_keyless)
        self._warned_s = -math.inf
        self.closed = False
        operations.serve(DUE_MESSAGES, self._receive)

    def is_home(self, agent: AgentKey) -> bool:
        """Whether this process schedules the agent's messages."""
        return not self.closed and self._node.directory.home(agent) == self._node.node_id

    def _home_of(self, agent: AgentKey) -> NodeId | None:
        home = self._node.directory.home(agent)
        return None if self.closed and home == self._node.node_id else home

    def is_ours(self, message: DurableMessage) -> bool:
        """Whether this process schedules the message."""
        if message.kind is Kind.EVENT and self._relay is not None:
            return not self.closed and self._relay.is_ours(message)
        return self.is_home(message.agent)

    def queue(self, storage: Storage, agent_type: str) -> DueQueue:
        """The queue of a type."""
        queue = self._queues.get((storage.name, agent_type))
        if queue is None:
            backlogs = self.backlogs if storage.name == MessageStore.name else None
            queue = self._queues[storage.name, agent_type] = DueQueue(agent_type, storage, backlogs, self._tasks, self)
        return queue

    async def release_blocked(self, agent_type: str) -> None:
        """See ``Owner``."""
        if self._blocked is not None:
            await self._blocked.release_own(agent_type, self.is_ours)

    def queues(self) -> list[DueQueue]:
        """Those that have been read."""
        return [queue for queue in self._queues.values() if queue.reader.complete_ms >= 0]

    def remove_types(self, agent_types: set[str]) -> None:
        """Drop the queues of types that are no longer hosted here."""
        for key in [key for key in self._queues if key[1] in agent_types]:
            self._queues.pop(key).close()

    # -- the other hosts of a type ------------------------------------------------------------------------------

    def is_leader(self, agent_type: str) -> bool:
        """Whether this process reads the type's queue for the other hosts, or has to read it for itself."""
        leader = self._node.directory.home(f"{agent_type}/")
        return leader is None or leader == self._node.node_id or not self._reads_backlogs(leader)

    def may_use_backlogs(self, agent_type: str) -> bool:
        """Whether every host that runs the type's jobs reads backlogs."""
        hosts = self._node.directory.claimants(agent_type)
        return all(self._reads_backlogs(host) or self._homes.lacks_jobs(host) for host in hosts)

    def _reads_backlogs(self, node_id: NodeId) -> bool:
        record = self._node.membership.get(node_id)
        return record is not None and BACKLOGS in record.features

    def share(self, batch: DueBatch) -> None:
        """Send each other host its part of what the leader has read."""
        directory = self._node.directory
        if directory.home(f"{batch.agent_type}/") != self._node.node_id:
            return
        by_host: dict[NodeId | None, list[DurableMessage]] = {host: [] for host in directory.hosts(batch.agent_type)}
        for message in batch.messages:
            by_host.setdefault(directory.home(message.agent), []).append(message)
        for host, messages in by_host.items():
            if host is not None and host != self._node.node_id and self._reads_backlogs(host):
                self._notify_peer(host, DUE_MESSAGES, replace(batch, messages=messages))

    async def _receive(self, batch: DueBatch) -> None:
        if (queue := self._queues.get((MessageStore.name, batch.agent_type))) is not None:
            queue.reader.receive(batch)

    def _notify_peer(self, node_id: NodeId, operation: OperationSpec[T, None], argument: T) -> None:
        """Send a notice that may be lost."""

        async def send() -> None:
            with suppress(ZmqAgentsError, *UNREACHABLE):
                await self._operations.ask(node_id, operation, argument, timeout_s=NOTICE_S)

        self._tasks.spawn(send(), self._tasks.context)

    # -- writes other than those of attempts --------------------------------------------------------------------

    async def insert(self, records: MessageStore, job: DurableMessage) -> Swap:
        """Store a new job unless its key is taken, and schedule it. Raises StoreError."""
        queue = self.queue(records, agent_type_of(job.agent))
        if self._is_here(job.agent) and queue.can_start(job):
            insertion = Insertion(records, job)
            queue.start_new(job, insertion)
            swap = await insertion.stored()
            if swap.applied and self.is_home(job.agent) and queue.is_delivering(job.key):
                return swap
        else:
            backlog = queue.backlog_for(job)
            swap = await records.insert(job, backlog)
            if backlog is not None and swap.applied and swap.latest is not None and self.is_home(job.agent):
                queue.changed(job.key, swap.latest, in_backlog=True)
                return swap
        if swap.latest is not None:
            await self.announce(records, swap.latest)
        return swap

    def _is_here(self, agent: AgentKey) -> bool:
        """Whether this process is the agent's home, and probably its host."""
        host = self._node.agents.known(agent)
        is_here = host == self._node.node_id or (host is None and not self._node.directory.is_keyless(agent))
        return is_here and self.is_home(agent)

    def written(self, storage: Storage, message: DurableMessage) -> None:
        """A message has been stored or changed by something other than an attempt."""
        key = message.key
        self.watchers.forget(key)
        self.queue(storage, agent_type_of(message.agent)).changed(key, message)
        if message.state == "cancelled":
            self._withdraw(message)
        if not message.is_pending:
            self.watchers.notify(key, message)

    def _withdraw(self, message: DurableMessage) -> None:
        """An attempt that still waits for its turn would find out only then that its job has ended."""
        host = self._hosts.get(message.key)
        if host is not None and message.kind is Kind.JOB:
            self._notify_peer(host, INTERRUPT_JOB, message.key)

    async def announce(self, storage: Storage, message: DurableMessage) -> None:
        """As ``written``, for a request that may have reached a former home. The present one is notified."""
        self.written(storage, message)
        home = self._node.directory.home(message.agent)
        if home is None or home == self._node.node_id or self._homes.lacks_jobs(home):
            return
        if storage.name == MessageStore.name:
            with suppress(asyncio.TimeoutError, ZmqAgentsError, *UNREACHABLE):  # its next sweep finds the message
                notice = self._operations.ask(home, MESSAGE_STORED, message.key)
                await asyncio.wait_for(notice, NOTICE_S)

    def invalidate(self, storage: Storage, message: DurableMessage) -> None:
        """The store no longer holds this version of a message."""
        self.queue(storage, agent_type_of(message.agent)).changed(message.key, None)
        self.watchers.notify(message.key, None)

    def host_of(self, key: str) -> NodeId:
        """The process that has been asked for an attempt at the message; empty if there is none."""
        return self._hosts.get(key, b"")

    def close(self) -> None:
        """Start nothing more; the next homes do."""
        self.closed = True
        for queue in self._queues.values():
            queue.close()
        self.watchers.homes_changed()

    def warn(self, error: Exception) -> None:
        """Log why messages are late, at most once a minute."""
        now_s = asyncio.get_running_loop().time()
        if now_s - self._warned_s >= WARN_EVERY_S:
            self._warned_s = now_s
            logger.warning("jobs and reminders are delayed: %s", error)

    # -- delivery -----------------------------------------------------------------------------------------------

    async def deliver(self, storage: Storage, key: str, message: DurableMessage | None) -> DurableMessage | None:
        """See ``Owner``."""
        try:
            message = await self._run_while_due(storage, key, message)
        finally:
            self._order.remove(key)
            self._hosts.pop(key, None)
        if message is not None and not message.version:  # a new job whose attempt ended before its first write
            with suppress(StoreError):
                message = await storage.get(key)
        storage.observe(key, message)
        self.watchers.notify(key, message)
        return message

    async def _run_while_due(self, storage: Storage, key: str, message: DurableMessage | None) -> DurableMessage | None:
        pause_s = FIRST_PAUSE_S
        while not self.closed:
            try:
                before = message = message or await storage.get(key)
                if message is not None and self._is_due(storage, message):
                    message = await self._attempt(storage, message)
                if before is None or message is None or not self._is_due(storage, message):
                    break
                if message.version != before.version and message.lost_commits == before.lost_commits:
                    continue
            except UNREACHABLE:
                message = None
            except ZmqAgentsError as error:
                self.warn(error)
                self._order.remove(key)  # it may be the only one that fails
                message = None
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, MAX_PAUSE_S)
        return message

    def _is_due(self, storage: Storage, message: DurableMessage) -> bool:
        return message.is_pending and message.due_ms <= storage.clock.now_ms() and self.is_ours(message)

    async def _attempt(self, storage: Storage, message: DurableMessage) -> DurableMessage | None:
        """Have the agent's process make an attempt, or wait for the one that is under way."""
        if message.kind is Kind.EVENT and self._relay is not None:
            return await self._relay.deliver(message)
        await self._order.wait(message)
        try:
            latest = await self._dispatch(storage, message)
        except UNREACHABLE:
            self._order.hold(message)
            raise
        if latest is not None and self._is_due(storage, latest):
            self._order.hold(latest)
        return latest

    async def _dispatch(self, storage: Storage, message: DurableMessage) -> DurableMessage | None:
        """A message that would overtake another is returned unchanged: waiting here could block its agent's move."""
        homes, client, agent = self._homes, self._client, message.agent
        if message.state == "running" and homes.liveness.is_reachable(message):
            self._order.hold(message)
            if not self._may_go(message, message.runner):
                return message
            return (await self._operations.ask(message.runner, RUN_MESSAGE, self._request(storage, message))).latest
        type_name = message.type_name
        route = None if self._node.agents.enter_active(agent, type_name) else client.route_to(agent, None, type_name)
        while route is not None:
            self._order.hold(message)
            if (host := await client.next_host(route)) is None:
                break
            if not message.version:  # another process can run only what is stored
                return await storage.get(message.key)
            if not self._may_go(message, host.node_id):
                return message
            if homes.lacks_jobs(host.node_id):
                if message.kind is not Kind.REMINDER:
                    raise homes.unsupported(host.node_id, agent)
                return await self._executor.run(storage, message, self._send_as_call)
            request = self._request(storage, message)
            outcome = await self._operations.send(host, RUN_MESSAGE, request, agent=agent, type_name=type_name)
            if isinstance(outcome, f.Reply):
                return RUN_MESSAGE.decode(outcome.payload).latest
            if not route.should_retry(host.node_id, outcome):
                raise client.failure(outcome, agent, host)
        try:
            is_next = self._may_go(message, self._node.node_id)
            return await self._executor.run(storage, message) if is_next else message
        finally:
            client.left(agent)
            if route is not None:
                route.ended()

    def _may_go(self, message: DurableMessage, host: NodeId) -> bool:
        """The home may have changed during a wait, and only the present one knows the order."""
        if not self.is_home(message.agent) or not self._order.admit(message, host):
            return False
        self._hosts[message.key] = host
        self.watchers.dispatched(message.key)
        return True

    def _request(self, storage: Storage, message: DurableMessage) -> RunRequest:
        return RunRequest(self._store_identity, storage.name, message.header())
