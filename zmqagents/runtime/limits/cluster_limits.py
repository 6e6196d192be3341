"""The limits that all hosts of a type share: ``per_cluster`` and ``per_minute``.

*Rejected:* a central semaphore, which would add a round trip to every message, and need a failover. Only a type
with more hosts than slots has one, in ``lessor.py``.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from contextvars import Context
from itertools import count
from typing import Annotated

import msgspec
from autogen_core.exceptions import UndeliverableException

from zmqagents._logging import Log
from zmqagents._tasks import create_task
from zmqagents.errors import StoreError
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire.frames import Operation
from zmqagents.protocol.wire.ids import NodeId
from zmqagents.protocol.wire.records import LINEAGE, START_PERMITS
from zmqagents.runtime.limits.lessor import Lessee, Lessor
from zmqagents.runtime.limits.limiter import Limiter
from zmqagents.runtime.limits.pool import Pool
from zmqagents.runtime.operations.requests import NO_RESPONSE, Handler, NoResponse, Operations, OperationSpec
from zmqagents.runtime.schema import RATE, RECEIPTS
from zmqagents.state.damage import decode_stored
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.records import ABSENT, StoredRecord, Transaction, Write

# -- slot leases ---------------------------------------------------------------------------------------------------
# Both ends of the operation LEASE_SLOTS. ``limits/pool.py`` has the rules.

ROUND_S = 0.1  # little beside a call to a model
LEASE_TIMEOUT_S = 1.0  # well below LEASE_S, so that one slow host doesn't let the leases of others expire
ASKED_PER_ROUND = 2  # besides renewals: the traffic of a host must not grow with the cluster

_Count = Annotated[int, msgspec.Meta(ge=0)]
_Request = tuple[str, str, _Count, _Count]
"""Agent type, the tenant's node id in hexadecimal, and how many slots it wants and holds."""
LEASE_SLOTS = OperationSpec[_Request, int](Operation.LEASE_SLOTS, _Request, _Count, background=True)


class SlotLeases:
    """Leases ``per_cluster`` slots between hosts. It runs for a type only while that has a queue or a lease here."""

    def __init__(self, node: Node, limiter: Limiter, operations: Operations) -> None:
        self._node = node
        self._limiter = limiter
        self._operations = operations
        self._tasks: dict[Pool, asyncio.Task[None]] = {}
        self._lessor = Lessor(node, limiter)
        self._lessee = Lessee(node, limiter, operations)
        limiter.on_queued.append(self._wake)
        limiter.on_hosts_changed.append(self._hosts_changed)

    def handlers(self) -> list[Handler]:
        """Return the handlers of LEASE_SLOTS and REQUEST_SLOTS."""
        return [LEASE_SLOTS.served_by(self._grant), *self._lessor.handlers()]

    def close(self) -> None:
        """Stop renewing."""
        self._lessee.close()
        for task in self._tasks.values():
            task.cancel()

    def _hosts_changed(self) -> None:
        for pool in self._limiter.pools.values():
            if pool.queued:  # it may have been waiting for grants
                self._wake(pool)

    def _wake(self, pool: Pool) -> None:
        has_share = pool.limits.per_cluster is not None and not pool.is_leased
        if has_share and (pool not in self._tasks or self._tasks[pool].done()):
            self._tasks[pool] = Context().run(create_task, self._run(pool))

    async def _run(self, pool: Pool) -> None:
        position = count()
        while not pool.is_leased and (pool.queued or pool.share.has_leases):
            await asyncio.sleep(ROUND_S)
            pool.share.expire(asyncio.get_running_loop().time())
            pool.resize()
            owners = set(pool.share.held)
            if pool.demand > pool.share.slots:
                hosts = self._other_hosts(pool)
                if hosts:
                    owners.update(hosts[next(position) % len(hosts)] for _ in range(ASKED_PER_ROUND))
            await asyncio.gather(*(self._request(pool, owner) for owner in sorted(owners)))

    def _other_hosts(self, pool: Pool) -> list[NodeId]:
        """Return the hosts that lease slots. A quiet member passes lineages on, but has no limits."""
        node = self._node
        records = (node.membership.get(host) for host in node.directory.hosts(pool.agent_type) if host != node.node_id)
        return [record.node_id for record in filter(None, records) if LINEAGE in record.features and not record.quiet]

    async def _request(self, pool: Pool, owner: NodeId) -> None:
        wanted, held = pool.share.request(owner, demand=pool.demand, running=pool.running)
        pool.resize()
        request = pool.agent_type, self._node.node_id.hex(), wanted, held
        granted = await self._operations.try_ask(owner, LEASE_SLOTS, request, timeout_s=LEASE_TIMEOUT_S)
        pool.share.accept(owner, 0 if isinstance(granted, NoResponse) else min(granted, wanted))
        pool.resize()

    async def _grant(self, request: _Request) -> int:
        agent_type, tenant, wanted, held = request
        pool = self._limiter.shared_pool(agent_type)
        tenant_id = bytes.fromhex(tenant)
        if pool is None or pool.is_leased or self._node.membership.get(tenant_id) is None:
            return 0
        granted = pool.share.grant(tenant_id, wanted, held, demand=pool.demand, now_s=asyncio.get_running_loop().time())
        pool.resize()
        self._wake(pool)
        return granted


# -- rate ----------------------------------------------------------------------------------------------------------
# ``per_minute``: each handler start needs a permit from one schedule for the whole cluster (SPEC.md section 8.2).
#
# The schedule is a single time, until which permits are taken (the generic cell rate algorithm). A host reserves the
# next permits only when it has a message and a free slot, so idle hosts waste nothing and busy ones alternate.
#
# The schedule is a record in the store, which outlasts restarts and partitions. Without a store it is in the memory of
# the type's oldest host, the *coordinator*. A successor can't know what was granted, so it begins with a pause.
#
# Starts are spaced evenly. A sliding window would let a backlog spend the minute's budget at once, and make every other
# tenant wait for the rest of that minute; providers also enforce their limits over shorter periods.

SLACK_S = 1.0  # how late a permit may be used, and how long hosts may disagree about the coordinator
RESERVATION_TIMEOUT_S = 5.0
RETRY_S = 0.25
WARN_EVERY_S = 60.0

_decode_schedule = msgspec.msgpack.Decoder(float).decode
_Positive = Annotated[int, msgspec.Meta(ge=1)]
_Reservation = tuple[str, _Positive, _Positive]
"""Agent type, ``per_minute``, and the number of permits."""

RESERVE_STARTS = OperationSpec[_Reservation, float](Operation.RESERVE_STARTS, _Reservation, float, background=True)


class Rate:
    """The arithmetic of one limit: no period of 60 s plus ``SLACK_S`` has more than ``per_minute`` permits."""

    def __init__(self, per_minute: int) -> None:
        self.burst = max(per_minute // 60, 1)
        """How many handlers may start together after an idle period."""
        self.batch = math.ceil(self.burst / 4)
        """The most permits in one reservation."""
        self.interval_s = (60 + SLACK_S) / (per_minute - self.burst + 1)

    def reserve(self, taken_until_s: float, now_s: float, count: int) -> tuple[float, float]:
        """Return the new schedule, and how long to wait before the permits are valid."""
        taken_until_s = max(taken_until_s, now_s) + count * self.interval_s
        return taken_until_s, max(taken_until_s - self.burst * self.interval_s - now_s, 0.0)

    def after_takeover(self, now_s: float) -> float:
        """Return a new coordinator's schedule, which assumes that its predecessor granted all that it could."""
        return now_s + SLACK_S + self.burst * self.interval_s


class RateLimiter:
    """Obtains the permits for this process's queues. ``store`` is None unless it has records."""

    def __init__(self, node: Node, limiter: Limiter, operations: Operations, store: GroupCommit | None) -> None:
        self._node = node
        self._limiter = limiter
        self._operations = operations
        self._store = store
        self._loop = asyncio.get_running_loop()
        self._tasks: dict[Pool, asyncio.Task[None]] = {}
        self._coordinators: dict[str, NodeId] = {}
        self._taken_until_s: dict[str, float] = defaultdict(lambda: -math.inf)
        self._log = Log()
        limiter.on_queued.append(self._wake)

    def handlers(self) -> list[Handler]:
        """Return the handler of RESERVE_STARTS."""
        return [RESERVE_STARTS.served_by(self._serve)]

    def close(self) -> None:
        """Stop reserving."""
        for task in self._tasks.values():
            task.cancel()

    def hosts_changed(self) -> None:
        """Notice new coordinators."""
        for agent_type, limits in self._limiter.limits.items():
            if limits.concurrency.per_minute is not None and self._store is None:
                self._coordinator(agent_type, Rate(limits.concurrency.per_minute))

    def _wake(self, pool: Pool) -> None:
        if pool.limits.per_minute is not None and pool not in self._tasks:
            self._tasks[pool] = Context().run(create_task, self._run(pool, pool.limits.per_minute))

    async def _run(self, pool: Pool, per_minute: int) -> None:
        rate = Rate(per_minute)
        agent_type = pool.agent_type
        while True:
            while not (count := min(pool.startable, rate.batch)):
                pool.needs_permits.clear()
                await pool.needs_permits.wait()
            source = self._source(agent_type, rate)
            try:
                wait_s = await self._reserve(source, (agent_type, per_minute, count))
            except NO_RESPONSE as error:
                self._report(agent_type, error)
                await asyncio.sleep(RETRY_S)
                continue
            expires_s = self._loop.time() + wait_s + SLACK_S
            await asyncio.sleep(wait_s)
            if self._loop.time() < expires_s and self._source(agent_type, rate) == source:
                pool.use_permits(count)

    def _source(self, agent_type: str, rate: Rate) -> NodeId:
        return self._node.node_id if self._store is not None else self._coordinator(agent_type, rate)

    async def _reserve(self, source: NodeId, reservation: _Reservation) -> float:
        try:
            return await self._operations.ask(source, RESERVE_STARTS, reservation, timeout_s=RESERVATION_TIMEOUT_S)
        except StoreError:  # perhaps only this host has lost the store
            for host in self._hosts(reservation[0])[:2]:
                if host != source:
                    wait_s = await self._operations.try_ask(
                        host, RESERVE_STARTS, reservation, timeout_s=RESERVATION_TIMEOUT_S
                    )
                    if not isinstance(wait_s, NoResponse):
                        return wait_s
            raise

    def _report(self, agent_type: str, error: Exception) -> None:
        is_handover = isinstance(error, UndeliverableException)
        now_s = self._loop.time()
        if not is_handover and self._log.is_due("rate-limit-unavailable", every_s=WARN_EVERY_S, now_s=now_s):
            self._log.warning(
                "rate-limit-unavailable",
                "messages for %r wait, because per_minute can't be enforced: %s",
                agent_type,
                error,
            )

    def _hosts(self, agent_type: str) -> list[NodeId]:
        """Return the hosts that grant permits, the oldest first."""
        records = filter(None, map(self._node.membership.get, self._node.directory.hosts(agent_type)))
        ranked = sorted((record.started_ms, record.node_id) for record in records if START_PERMITS in record.features)
        return [node_id for _, node_id in ranked]

    def _coordinator(self, agent_type: str, rate: Rate) -> NodeId:
        coordinator = next(iter(self._hosts(agent_type)), self._node.node_id)
        if self._coordinators.get(agent_type, coordinator) != coordinator:
            self._taken_until_s[agent_type] = rate.after_takeover(self._loop.time())
        self._coordinators[agent_type] = coordinator
        return coordinator

    async def _serve(self, reservation: _Reservation) -> float:
        agent_type, per_minute, count = reservation
        rate = Rate(per_minute)
        if self._store is not None:
            return await _reserve_in(self._store, RATE.prefix + agent_type, rate, count)
        if self._coordinator(agent_type, rate) != self._node.node_id:
            raise UndeliverableException(f"{self._node.record.instance_id} doesn't coordinate {agent_type!r}")
        self._taken_until_s[agent_type], wait_s = rate.reserve(
            self._taken_until_s[agent_type], self._loop.time(), count
        )
        return wait_s


def _schedule_in(record: StoredRecord | None) -> float:
    """Return the time until which permits are taken. The due time has it too, rounded up to a millisecond."""
    if record is None:
        return 0.0
    due_s = record.due_ms / 1e3
    stored_s = decode_stored(record.key, _decode_schedule, record.header)
    # Most damage leaves a valid number, which may be centuries away.
    return stored_s if stored_s is not None and abs(stored_s - due_s) < 1 else due_s


async def _reserve_in(store: GroupCommit, key: str, rate: Rate, count: int) -> float:
    """Reserve permits in the store, and return the wait. A write fails only because another host's has succeeded."""
    while True:
        [old] = await store.get_records([key])
        now_s = store.now_us() / 1e6
        taken_until_s, wait_s = rate.reserve(_schedule_in(old), now_s, count)
        version = math.ceil(taken_until_s * 1e6) if old is None else old.version + 1
        new = StoredRecord(
            key, version, RECEIPTS.name, math.ceil(taken_until_s * 1e3), msgspec.msgpack.encode(taken_until_s)
        )
        write = Write(key, ABSENT if old is None else old.version, new)
        [is_applied] = await store.transact([Transaction([write])])
        if is_applied:
            return max(now_s + wait_s - store.now_us() / 1e6, 0.0)
