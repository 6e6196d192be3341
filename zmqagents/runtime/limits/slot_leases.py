"""Both ends of the operation LEASE_SLOTS. ``limits/cluster_share.py`` has the rules."""

from __future__ import annotations

import asyncio
from contextvars import Context
from itertools import count
from typing import Annotated

import msgspec
from autogen_core.exceptions import UndeliverableException

from zmqagents._tasks import create_task
from zmqagents.errors import ZmqAgentsError
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire.frames import Operation
from zmqagents.protocol.wire.ids import NodeId
from zmqagents.protocol.wire.records import LINEAGE
from zmqagents.runtime.limits.pool import Pool
from zmqagents.runtime.limits.turns import Turns
from zmqagents.runtime.operations import Operations, OperationSpec

ROUND_S = 0.1  # little beside a call to a model
RESPONSE_S = 1.0  # well below LEASE_S, so that one slow host doesn't let the leases of others expire
ASKED_PER_ROUND = 2  # besides renewals: the traffic of a host must not grow with the cluster

_Count = Annotated[int, msgspec.Meta(ge=0)]
_Request = tuple[str, str, _Count, _Count]
"""Agent type, the tenant's node id in hexadecimal, and how many slots it wants and holds."""
LEASE_SLOTS = OperationSpec[_Request, int](Operation.LEASE_SLOTS, _Request, _Count, background=True)


class SlotLeases:
    """Runs for a type with ``per_cluster`` only while it has a queue or a lease here."""

    def __init__(self, node: Node, turns: Turns, operations: Operations) -> None:
        self._node = node
        self._turns = turns
        self._operations = operations
        self._tasks: dict[Pool, asyncio.Task[None]] = {}
        operations.serve(LEASE_SLOTS, self._grant)
        turns.on_queued.append(self._wake)

    def close(self) -> None:
        """Stop renewing."""
        for task in self._tasks.values():
            task.cancel()

    def _wake(self, pool: Pool) -> None:
        if pool.limits.per_cluster is not None and (pool not in self._tasks or self._tasks[pool].done()):
            self._tasks[pool] = Context().run(create_task, self._run(pool))

    async def _run(self, pool: Pool) -> None:
        position = count()
        while pool.queued or pool.share.has_leases:
            await asyncio.sleep(ROUND_S)
            pool.share.expire(asyncio.get_running_loop().time())
            pool.resize()
            owners = set(pool.share.held)
            if pool.demand > pool.share.slots and (hosts := self._other_hosts(pool)):
                owners.update(hosts[next(position) % len(hosts)] for _ in range(ASKED_PER_ROUND))
            await asyncio.gather(*(self._request(pool, owner) for owner in sorted(owners)))

    def _other_hosts(self, pool: Pool) -> list[NodeId]:
        node = self._node
        records = (node.membership.get(host) for host in node.directory.hosts(pool.agent_type) if host != node.node_id)
        return [record.node_id for record in records if record is not None and LINEAGE in record.features]

    async def _request(self, pool: Pool, owner: NodeId) -> None:
        wanted, held = pool.share.request(owner, demand=pool.demand, running=pool.running)
        pool.resize()
        request = pool.agent_type, self._node.node_id.hex(), wanted, held
        try:
            granted = min(await self._operations.ask(owner, LEASE_SLOTS, request, timeout_s=RESPONSE_S), wanted)
        except (ZmqAgentsError, UndeliverableException, ValueError):
            granted = 0
        pool.share.accept(owner, granted)
        pool.resize()

    async def _grant(self, request: _Request) -> int:
        agent_type, tenant, wanted, held = request
        pool, tenant_id = self._turns.shared_pool(agent_type), bytes.fromhex(tenant)
        if pool is None or self._node.membership.get(tenant_id) is None:
            return 0
        granted = pool.share.grant(tenant_id, wanted, held, demand=pool.demand, now_s=asyncio.get_running_loop().time())
        pool.resize()
        self._wake(pool)
        return granted
