"""Both ends of the operation REQUEST_SLOTS, for types with more hosts than slots. ``ledger.py`` has the rules.

A host has one request open at the lessor, which responds once it grants something. If the host's usage changes first,
it cancels the request and sends another. It never uses the response to a cancelled request, so the next report is true.

Any host serves as a lessor, whatever its own limits, since hosts may disagree about those or about the oldest. A new
ledger grants nothing until the other hosts have reported, so a change of the lessor exceeds no limit.
"""

from __future__ import annotations

import asyncio
from contextvars import Context

from msgspec import Struct

from zmqagents._tasks import create_task, try_set_result
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire.frames import Operation
from zmqagents.protocol.wire.ids import NodeId
from zmqagents.runtime.limits.ledger import RENEW_S, Grant, Ledger, Usage
from zmqagents.runtime.limits.limiter import Limiter
from zmqagents.runtime.limits.pool import Pool
from zmqagents.runtime.operations.requests import Handler, NoResponse, Operations, OperationSpec

TIMEOUT_S = RENEW_S + 4.0
RETRY_S = 0.1


class _Request(Struct, frozen=True, array_like=True):
    agent_type: str
    host: NodeId
    usage: Usage


REQUEST_SLOTS = OperationSpec[_Request, Grant](Operation.REQUEST_SLOTS, _Request, Grant, background=True, detached=True)


class Lessor:
    """Grants slots to the hosts that ask this one."""

    def __init__(self, node: Node, limiter: Limiter) -> None:
        self._node = node
        self._limiter = limiter
        self._loop = asyncio.get_running_loop()
        self._ledgers: dict[str, Ledger] = {}
        self._listening: dict[str, dict[NodeId, asyncio.Future[Grant]]] = {}
        """The open request of each host, by agent type."""
        limiter.on_hosts_changed.append(self._hosts_changed)

    def handlers(self) -> list[Handler]:
        """Return the handler of REQUEST_SLOTS."""
        return [REQUEST_SLOTS.served_by(self._respond)]

    async def _respond(self, request: _Request) -> Grant:
        agent_type = request.agent_type
        if agent_type not in self._ledgers:
            self._ledgers[agent_type] = Ledger(self._limiter.lessees(agent_type), self._loop.time())
        self._ledgers[agent_type].report(request.host, request.usage, self._loop.time())
        listening = self._listening.setdefault(agent_type, {})
        granted = listening[request.host] = self._loop.create_future()
        try:
            self._grant(agent_type)
            if request.usage != Usage(request.usage.limit):  # an idle host needs only the acknowledgement
                await asyncio.wait([granted], timeout=RENEW_S)
        finally:
            if listening.get(request.host) is granted:  # else the host's next request has replaced it
                del listening[request.host]
        return granted.result() if granted.done() else Grant()

    def _grant(self, agent_type: str) -> None:
        ledger = self._ledgers[agent_type]
        listening = self._listening[agent_type]
        ledger.expire(self._is_lost, self._loop.time())
        for host, grant in ledger.grant(listening, self._loop.time()).items():
            try_set_result(listening.pop(host), grant)

    def _is_lost(self, host: NodeId) -> bool:
        node = self._node
        return host != node.node_id and (node.membership.get(host) is None or node.is_cut_off(host))

    def _hosts_changed(self) -> None:
        for agent_type, ledger in list(self._ledgers.items()):
            lessees = self._limiter.lessees(agent_type)
            if lessees[:1] == [self._node.node_id] and len(lessees) > ledger.lowest_limit:
                self._grant(agent_type)
                continue
            # Hosts now start handlers without telling this one, so its ledger would be outdated if they came back.
            del self._ledgers[agent_type]
            for granted in self._listening.pop(agent_type).values():
                try_set_result(granted, Grant())


class Lessee:
    """Obtains the slots of this process's queues, while they have none of their own."""

    def __init__(self, node: Node, limiter: Limiter, operations: Operations) -> None:
        self._node = node
        self._limiter = limiter
        self._operations = operations
        self._tasks: dict[Pool, asyncio.Task[None]] = {}
        self._lessors: dict[Pool, NodeId] = {}
        self._is_closed = False
        limiter.on_hosts_changed.append(self._hosts_changed)
        limiter.on_queued.append(self._wake)

    def close(self) -> None:
        """Stop reporting."""
        self._is_closed = True
        for task in self._tasks.values():
            task.cancel()

    def _hosts_changed(self) -> None:
        for pool in self._limiter.pools.values():
            task = self._tasks.get(pool)
            if task is not None and not (pool.is_leased and self._lessors[pool] == self._lessor_of(pool)):
                self._tasks.pop(pool).cancel()  # a grant of the former lessor would be unknown to the next
            self._wake(pool)

    def _wake(self, pool: Pool) -> None:
        if pool.is_leased and pool not in self._tasks and not self._is_closed:
            self._lessors[pool] = self._lessor_of(pool)
            self._tasks[pool] = Context().run(create_task, self._run(pool))

    def _lessor_of(self, pool: Pool) -> NodeId:
        """Return the oldest host within reach."""
        reachable = (host for host in self._limiter.lessees(pool.agent_type) if not self._node.is_cut_off(host))
        return next(reachable, self._node.node_id)

    async def _run(self, pool: Pool) -> None:
        while True:
            usage = pool.usage
            response = await self._ask(pool, usage)
            if isinstance(response, NoResponse):
                await asyncio.sleep(RETRY_S)
                self._lessors[pool] = self._lessor_of(pool)
            elif response is not None and usage == Usage(usage.limit):
                await _until_changed(pool, usage)
                self._lessors[pool] = self._lessor_of(pool)
            elif response is not None:
                pool.use_grant(response)

    async def _ask(self, pool: Pool, usage: Usage) -> Grant | NoResponse | None:
        """Report the usage, and return the response; None if the usage changes first."""
        request = _Request(pool.agent_type, self._node.node_id, usage)
        asking = create_task(self._operations.try_ask(self._lessors[pool], REQUEST_SLOTS, request, timeout_s=TIMEOUT_S))
        changed = create_task(_until_changed(pool, usage))
        try:
            await asyncio.wait([asking, changed], return_when=asyncio.FIRST_COMPLETED)
            return asking.result() if asking.done() else None
        finally:
            asking.cancel()
            changed.cancel()


async def _until_changed(pool: Pool, usage: Usage) -> None:
    while pool.usage == usage:
        pool.usage_changed.clear()
        await pool.usage_changed.wait()
