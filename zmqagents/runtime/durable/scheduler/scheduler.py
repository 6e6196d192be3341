"""Runs the durable messages of the agents whose home (SPEC.md section 8.6) is this process.

The home decides when a message runs, and asks the process that has the agent to make the attempt. There are no leases:
a message is running for as long as the process named in its record is a member. Homes change with the hosts of a type,
so its queue is then read again. If two processes take themselves for the home, the store lets one attempt finish.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from types import NoneType
from typing import Protocol

from zmqagents.errors import ZmqAgentsError
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.ids import AgentKey, NodeId, agent_type_of
from zmqagents.runtime.calls.client import RpcClient
from zmqagents.runtime.durable.homes import Homes
from zmqagents.runtime.durable.message import DurableMessage, Kind
from zmqagents.runtime.durable.scheduler.attempt import Dispatch
from zmqagents.runtime.durable.scheduler.dispatch_order import DispatchOrder
from zmqagents.runtime.durable.scheduler.due_queue import DueQueue
from zmqagents.runtime.durable.scheduler.executor import RUN_MESSAGE, Executor, RunRequest
from zmqagents.runtime.durable.storage import MessageStore, Storage
from zmqagents.runtime.operations import UNREACHABLE, Operations, OperationSpec
from zmqagents.runtime.tasks import Tasks

logger = logging.getLogger("zmqagents")

FIRST_PAUSE_S, MAX_PAUSE_S = 0.05, 2.0  # while a message makes no progress
NOTICE_S = 1.0  # the longest that a submitter waits for a busy home to be notified
WARN_EVERY_S = 60.0

MESSAGE_STORED = OperationSpec[str, None](f.Operation.MESSAGE_STORED, str, NoneType, background=True)


class Relay(Protocol):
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
        store_identity: str,
        relay: Relay | None,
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
        self._queues: dict[tuple[str, str], DueQueue] = {}
        self._watchers: dict[str, set[asyncio.Future[DurableMessage | None]]] = {}
        self._order = DispatchOrder(self._node.node_id, self._node.directory.is_keyless)
        self._warned_s = -math.inf
        self.closed = False

    def is_home(self, agent: AgentKey) -> bool:
        """Whether this process schedules the agent's messages."""
        return not self.closed and self._node.directory.home(agent) == self._node.node_id

    def _is_ours(self, message: DurableMessage) -> bool:
        if message.kind is Kind.EVENT and self._relay is not None:
            return not self.closed and self._relay.is_ours(message)
        return self.is_home(message.agent)

    def queue(self, storage: Storage, agent_type: str) -> DueQueue:
        """The queue of a type."""
        queue = self._queues.get((storage.name, agent_type))
        if queue is None:
            deliver, awaiting_store = partial(self._deliver, storage), self._executor.awaiting_store
            queue = DueQueue(agent_type, storage, self._tasks, self._is_ours, deliver, awaiting_store=awaiting_store)
            self._queues[storage.name, agent_type] = queue
        return queue

    def remove_types(self, agent_types: set[str]) -> None:
        """Drop the queues of types that are no longer hosted here."""
        for key in [key for key in self._queues if key[1] in agent_types]:
            self._queues.pop(key).close()

    def written(self, storage: Storage, message: DurableMessage) -> None:
        """A message has been stored or changed by something other than an attempt."""
        key = message.key
        self.queue(storage, agent_type_of(message.agent)).changed(key, message)
        if not message.is_pending:
            self._notify(key, message)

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
        self._notify(message.key, None)

    @contextmanager
    def watch(self, key: str, timeout_s: float) -> Iterator[asyncio.Future[DurableMessage | None]]:
        """A future for the message once it is no longer due. None means that the store has to be asked."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[DurableMessage | None] = loop.create_future()
        watchers = self._watchers.setdefault(key, set())
        watchers.add(future)
        timer = loop.call_later(timeout_s, self._notify, key, None)
        try:
            yield future
        finally:
            timer.cancel()
            watchers.remove(future)
            if not watchers:
                del self._watchers[key]

    def wake_watchers(self) -> None:
        """Homes have changed: whoever waits here may have to wait elsewhere."""
        for key in self._watchers:
            self._notify(key, None)

    def _notify(self, key: str, message: DurableMessage | None) -> None:
        for future in self._watchers.get(key, ()):
            if not future.done():
                future.set_result(message)

    def close(self) -> None:
        """Start nothing more; the next homes do."""
        self.closed = True
        for queue in self._queues.values():
            queue.close()
        self.wake_watchers()

    def warn(self, error: Exception) -> None:
        """Log why messages are late, at most once a minute."""
        now_s = asyncio.get_running_loop().time()
        if now_s - self._warned_s >= WARN_EVERY_S:
            self._warned_s = now_s
            logger.warning("jobs and reminders are delayed: %s", error)

    async def _deliver(self, storage: Storage, key: str, message: DurableMessage | None) -> DurableMessage | None:
        try:
            message = await self._run_while_due(storage, key, message)
        finally:
            self._order.remove(key)
        storage.observe(key, message)
        self._notify(key, message)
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
        return message.is_pending and message.due_ms <= storage.clock.now_ms() and self._is_ours(message)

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
        request = RunRequest(self._store_identity, storage.name, message.header())
        if message.state == "running" and homes.is_member(message.runner):
            self._order.hold(message)
            if not self._may_go(message, message.runner):
                return message
            return (await self._operations.ask(message.runner, RUN_MESSAGE, request)).latest
        route = None if self._node.agents.enter_active(agent) else client.route_to(agent, None)
        while route is not None:
            self._order.hold(message)
            if (host := await client.next_host(route)) is None:
                break
            if not self._may_go(message, host.node_id):
                return message
            if homes.lacks_jobs(host.node_id):
                if message.kind is not Kind.REMINDER:
                    raise homes.unsupported(host.node_id, agent)
                return await self._executor.run(storage, message, self._send_as_call)
            outcome = await self._operations.send(host, RUN_MESSAGE, request, agent=agent)
            if isinstance(outcome, f.Reply):
                return RUN_MESSAGE.decode(outcome).latest
            if not route.should_retry(host.node_id, outcome):
                raise client.failure(outcome, agent, host)
        try:
            is_next = self._may_go(message, self._node.node_id)
            return await self._executor.run(storage, message) if is_next else message
        finally:
            client.left(agent)

    def _may_go(self, message: DurableMessage, host: NodeId) -> bool:
        """The home may have changed during a wait, and only the present one knows the order."""
        return self.is_home(message.agent) and self._order.admit(message, host)
