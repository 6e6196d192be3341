"""Operations on durable messages (SPEC.md section 8.4), with typed arguments, to this process or to another."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, TypeVar, cast

import msgspec
from autogen_core.exceptions import UndeliverableException

from zmqagents.errors import PeerLost, RuntimeNotStartedError, StateError
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.ids import AgentKey, NodeId, short
from zmqagents.protocol.wire.records import RUNS_JOBS
from zmqagents.runtime.calls.client import OperationCall, Outcome, RpcClient
from zmqagents.runtime.operations import Operations
from zmqagents.runtime.serialization.exceptions import undeliverable

T = TypeVar("T")

UNREACHABLE = (PeerLost, UndeliverableException)
LONG_POLL_S = 20.0  # a waiting request is answered by then, so that none outlives its caller for long


class Channel:
    """Sends and serves the operations. Serving them doesn't keep a process from being idle."""

    def __init__(
        self, node: Node, client: RpcClient, operations: Operations, refresh_record: Callable[[], None]
    ) -> None:
        self._refresh_record = refresh_record
        self.node = node
        self.client = client
        self.operations = operations
        self._handlers: dict[f.Operation, Callable[[Any], Awaitable[Any]]] = {}
        self.stopped = False
        self.remote_attempts = 0
        """How many of this node's pending calls wait for an attempt elsewhere."""

    def serve(self, operation: f.Operation, argument: type[T], handler: Callable[[T], Awaitable[Any]]) -> None:
        """Let ``handler`` perform an operation whose argument has this type."""

        async def perform(given: Any) -> bytes:
            if self.stopped:
                raise UndeliverableException(f"{self.node.record.instance_id} has stopped")
            return msgspec.json.encode(await handler(msgspec.convert(given, argument)))

        self._handlers[operation] = handler
        self.operations.serve(operation, perform, background=True)

    async def ask(self, node_id: NodeId, operation: f.Operation, argument: object, response: type[T]) -> T:
        """Perform an operation on a node. Raises what it raises there, or one of ``UNREACHABLE``."""
        if node_id == self.node.node_id:
            return cast("T", await self._handlers[operation](argument))
        record = self.node.membership.get(node_id)
        if record is None:
            raise undeliverable("It went away.", "", short(node_id))
        outcome = await self.exchange(node_id, operation, "", argument)
        if isinstance(outcome, f.Reply):
            return msgspec.json.decode(bytes(outcome.payload), type=response)
        raise self.client.failure(outcome, "", record)

    async def exchange(self, node_id: NodeId, operation: f.Operation, agent: AgentKey, argument: object) -> Outcome:
        """Send an operation to another node, and return how it ended."""
        call = OperationCall(operation, agent, msgspec.json.encode(argument), None, None)
        is_background = operation is f.Operation.RUN_MESSAGE
        self.remote_attempts += is_background
        try:
            return await self.client.exchange(node_id, call)
        finally:
            self.remote_attempts -= is_background

    def known_home(self, agent: AgentKey) -> NodeId | None:
        """The agent's home; None if its type has no host. Raises RuntimeNotStartedError after a stop."""
        if self.stopped:
            raise RuntimeNotStartedError("the runtime was stopped; its jobs and reminders remain in the store")
        self._refresh_record()
        return self.node.directory.home(agent)

    async def home_of(self, agent: AgentKey) -> NodeId:
        """The agent's home. Waits for a host of its type, as calls do."""
        where = await self.client.where(agent)
        return self.node.directory.home(agent) or where

    def is_member(self, node_id: NodeId) -> bool:
        """Whether it is this process, or one that has neither left nor been declared dead."""
        return node_id == self.node.node_id or self.node.membership.get(node_id) is not None

    def lacks_jobs(self, node_id: NodeId) -> bool:
        """Whether it is a member that doesn't know these operations."""
        record = self.node.membership.get(node_id)
        return record is not None and RUNS_JOBS not in record.features

    def unsupported(self, node_id: NodeId, agent: AgentKey) -> StateError:
        """The error for a host that ``lacks_jobs``."""
        label = self.node.label(node_id)
        text = f"{label} hosts {agent!r} but can't run jobs: that takes zmqagents 0.2.0 or later, in Python"
        return StateError(f"{text}. Host the agent in such a process, or use send_message", peer=label)
