"""Finds the home of an agent, which serves the operations on its durable messages (SPEC.md section 8.4)."""

from __future__ import annotations

from collections.abc import Callable

from zmqagents.errors import RuntimeNotStartedError, StateError
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire.ids import AgentKey, NodeId
from zmqagents.protocol.wire.records import RUNS_JOBS
from zmqagents.runtime.calls.client import RpcClient
from zmqagents.runtime.durable.hosts.heartbeats import Liveness
from zmqagents.runtime.operations.requests import Operations


class Homes:
    """The other processes, as durable work sees them."""

    def __init__(
        self,
        node: Node,
        client: RpcClient,
        operations: Operations,
        refresh_record: Callable[[], None],
        liveness: Liveness,
    ) -> None:
        self.node = node
        self.liveness = liveness
        self._client = client
        self._operations = operations
        self._refresh_record = refresh_record

    def known_home(self, agent: AgentKey) -> NodeId | None:
        """The agent's home; None if its type has no host. Raises RuntimeNotStartedError after a stop."""
        if self._operations.is_closed:
            raise RuntimeNotStartedError("the runtime was stopped; its jobs and reminders remain in the store")
        self._refresh_record()
        return self.node.directory.home(agent)

    async def home_of(self, agent: AgentKey) -> NodeId:
        """The agent's home. Waits for a host of its type, as calls do."""
        where = await self._client.where(agent)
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
