"""Moves this process's work to other hosts when this process loses access to the store (SPEC.md section 8.4.6).

The process first asks another host of each agent type to make a test write. If that write fails too, nothing moves.
Otherwise the process *withdraws* from the type: it announces a placement weight of 0. Its peers then choose other
homes for the type's agents.

Persisted agents migrate at once. Other agents would lose their in-memory state, so they stay until durable work arrives
for them. Registered instances always stay. Withdrawal begins after 5 seconds without the store, and running calls of
the migrating agents raise StateError. Time in which this process is blocked, or waits for its peers, doesn't count.
A borrower takes 4 seconds more, since a lender that has come back can write before its borrowers have reconnected.

The process takes work again once the store has worked for 5 seconds. That period doubles with each withdrawal, up to
about 5 minutes.

A process whose store isn't the cluster's (``one_store.py``) withdraws in the same way, at once, from each type that has
a host with a store.

*Rejected:* unregistering the types. A census would then miss the agents that stay.

*Rejected:* skipping the test write for a peer that has reported no failure. An idle or hung peer may not have noticed
the outage.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from types import NoneType

from zmqagents._logging import Log
from zmqagents._platform import environment
from zmqagents.driver import Driver
from zmqagents.errors import LocalProtocolError, StoreError
from zmqagents.protocol.members.placement import Policy
from zmqagents.protocol.wire.frames import Operation
from zmqagents.protocol.wire.ids import NodeId
from zmqagents.protocol.wire.records import NO_STORE, REACHES_STORE, RUNS_JOBS, WITHDRAWN, Phase
from zmqagents.runtime.cluster.presence import MemberRecord, StoreAccess
from zmqagents.runtime.cluster.view import ClusterView
from zmqagents.runtime.durable.attempt.executor import Executor
from zmqagents.runtime.operations.requests import Handler, NoResponse, Operations, OperationSpec
from zmqagents.runtime.tasks import Tasks
from zmqagents.runtime.telemetry.counters import Counts
from zmqagents.state.group_commit import GroupCommit

logger = Log()

# Time is counted in ticks, so that a blocked event loop is not taken for a store that hangs.
TICK_S = 1.0
FAILED_TICKS = 5  # more with failures than without; a reconnection or a failover takes fewer
LENDER_TICKS = 5  # in a row in which a peer writes, for a borrower: each reconnects to a lender in its own time
PROBE_TICKS = 4  # without any request; where there are heartbeats, they come sooner
RECOVERY_TICKS, MAX_RECOVERY_TICKS = 5, 320  # in a row without a failure; doubled by each withdrawal
STABLE_TICKS = 600  # after this many, earlier withdrawals are forgotten
CHECK_S = 3.0
LISTEN_ITERATIONS = 20  # of the event loop, before a tick counts as silent; in a starved loop, a tick has only two

CHECK_STORE = OperationSpec[None, None](Operation.CHECK_STORE, NoneType, NoneType, background=True, detached=True)


async def can_write(operations: Operations, node_id: NodeId) -> bool:
    """Ask a member for a test write to its store, and return whether that has succeeded in time."""
    response = await operations.try_ask(node_id, CHECK_STORE, None, timeout_s=CHECK_S)
    return not isinstance(response, NoResponse)


class StoreHealth:
    """Decides from health samples whether the store is unreachable, ignoring brief failures."""

    def __init__(self) -> None:
        self.is_lost = False
        self._score = self._good_ticks = self._withdrawals = 0

    def record(self, *, failed: bool, is_needed: bool) -> None:
        """Add one health sample, and update ``is_lost``.

        ``is_needed`` means that no other host can do the work, and keeps the recovery period at its minimum.
        """
        self._score = min(self._score + 1, FAILED_TICKS) if failed else max(self._score - 1, 0)
        self._good_ticks = 0 if failed else self._good_ticks + 1
        doublings = 0 if is_needed else max(self._withdrawals - 1, 0)
        if self._score == FAILED_TICKS:
            self.is_lost = True
        elif self._good_ticks >= min(RECOVERY_TICKS << doublings, MAX_RECOVERY_TICKS):
            self.is_lost = False
        if self._good_ticks >= STABLE_TICKS:
            self._withdrawals = 0

    def withdrew(self) -> None:
        """Count a withdrawal. Each further one doubles the recovery period, so work doesn't move back and forth."""
        self._withdrawals += 1


class Withdrawal:
    """Leaves this process's work to peers while they can reach the store and this process can't."""

    def __init__(
        self,
        driver: Driver,
        store: GroupCommit,
        identity: str,
        record: MemberRecord,
        operations: Operations,
        *,
        view: ClusterView,
        executor: Executor,
        tasks: Tasks,
        counts: Counts,
    ) -> None:
        self._driver = driver
        self._node = driver.node
        self._view = view
        self._store = store
        self._feature = REACHES_STORE + identity
        self._record = record
        self._operations = operations
        self._executor = executor
        self._tasks = tasks
        self._metrics = counts
        self._health = StoreHealth()
        self._counts = store.signs_of_life, store.failures
        self._idle_ticks = 0
        self._is_withdrawn = False
        self._types: set[str] = set()
        self._has_joined_without_store = False

    def handlers(self) -> list[Handler]:
        """Return the handler of ``CHECK_STORE``."""
        return [CHECK_STORE.served_by(self._check)]

    async def _check(self, _: None) -> None:
        await self._store.check_writable()

    def start(self) -> None:
        """Start monitoring the store in the background."""
        self._tasks.spawn(self._run(), self._tasks.context)

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        confirmed: set[NodeId] = set()
        confirmed_ticks = 0
        was_late = False
        while True:
            began_s = loop.time()
            await asyncio.sleep(TICK_S)
            for _ in range(LISTEN_ITERATIONS):
                if self._is_silent:
                    await asyncio.sleep(0)
            # The store may have come back while the loop was blocked. One that is always blocked must still withdraw.
            is_late = loop.time() - began_s > TICK_S + CHECK_S
            if is_late and not was_late:
                confirmed = set()
            was_late = is_late
            has_failed = self._observe()
            is_cut_off = has_failed and self._health.is_lost and self._view.is_active
            # Withdraw only if the store still fails here after a peer has written to it. Otherwise it may be down for
            # everyone, and moving agents would help nobody.
            confirmed_ticks = confirmed_ticks + 1 if is_cut_off and confirmed else 0
            if confirmed_ticks >= (LENDER_TICKS if self._store.is_borrowed else 1):
                self._withdraw(confirmed)
            elif self._is_withdrawn and not self._health.is_lost:
                logger.warning("hosting-resumed", "this process can reach the state store again, and resumes hosting")
                self._is_withdrawn = False
                self._types.clear()
            self.announce()
            confirmed = await self._confirm_peers() if is_cut_off else set()
            if confirmed:  # only a failure from now on counts: the store may have just come back for everyone
                self._counts = self._store.signs_of_life, self._store.failures
            # An idle process sends no requests, so without a probe it would notice neither a loss nor a recovery.
            is_due = has_failed or self._health.is_lost or self._idle_ticks >= PROBE_TICKS
            if is_due and not self._store.is_busy and self._view.size > 1:
                self._tasks.spawn(self._probe(), self._tasks.context)

    @property
    def _is_silent(self) -> bool:
        """Whether a request waits for the store, which has not responded since the last sample."""
        return self._store.is_awaited and self._store.signs_of_life == self._counts[0]

    def _observe(self) -> bool:
        """Sample the store's health, and return whether requests have failed or hung since the last sample."""
        store, (responses, failures) = self._store, self._counts
        has_responded = store.signs_of_life > responses
        failed = store.failures > failures or self._is_silent
        self._counts = store.signs_of_life, store.failures
        if failed or has_responded:
            self._idle_ticks = 0
            self._health.record(
                failed=failed, is_needed=self._health.is_lost and not all(map(self._peers, self._types))
            )
        else:
            self._idle_ticks += 1
        return failed

    async def _probe(self) -> None:
        with suppress(StoreError):
            await self._store.outcomes([("@probe", "")])

    def _peers(self, agent_type: str | None) -> list[NodeId]:
        """Return the active peers that advertise access to our store and host ``agent_type``, if it is given."""
        view = self._view
        records = view.members() if agent_type is None else filter(None, map(view.member, view.hosts(agent_type)))
        return [
            record.node_id
            for record in records
            if self._feature in record.features and record.phase is Phase.ACTIVE and record.node_id != view.own
        ]

    async def _confirm_peers(self) -> set[NodeId]:
        """Ask another host of each remaining type for a test write, and return the peers that succeeded."""
        asked: set[NodeId] = set()
        for agent_type in [*self._node.record.types.keys() - self._types, *([] if self._is_withdrawn else [None])]:
            if (peers := self._peers(agent_type)) and asked.isdisjoint(peers):
                asked.add(environment.current.random.choice(peers))
        return set(filter(None, await asyncio.gather(*map(self._confirm, asked))))

    async def _confirm(self, node_id: NodeId) -> NodeId | None:
        return node_id if await can_write(self._operations, node_id) else None

    def _withdraw(self, confirmed: set[NodeId]) -> None:
        """Mark as withdrawn the agent types that a ``confirmed`` peer hosts."""
        self._types.update(name for name in self._node.record.types if not confirmed.isdisjoint(self._peers(name)))
        if not self._is_withdrawn:
            self._is_withdrawn = True
            self._health.withdrew()
            self._metrics.withdrawals += 1
            logger.error(
                "hosting-withdrawn",
                "this process has lost the state store, which %s still reaches. Other hosts take over its persisted"
                " agents and durable work until it reaches the store again",
                self._node.label(min(confirmed)),
            )

    def join_without_store(self) -> None:
        """Publish the first record of a process whose default store has given way."""
        self._has_joined_without_store = True
        self.announce()
        self._record.refresh()

    def _types_of_other_store(self) -> frozenset[str]:
        """Return the types to leave to the hosts with the cluster's store, while this process has another."""
        view = self._view
        if not view.store_refusal:
            return frozenset()
        types = set()
        for agent_type, hosted in self._node.record.types.items():
            # Stateless jobs avoid a host with NO_STORE anyway. But peers read that feature only when the hosts change.
            if self._has_joined_without_store and not Policy.named(hosted.policy).keyed:
                continue
            peers = filter(None, map(view.member, view.hosts(agent_type).keys() - {view.own}))
            if any(NO_STORE not in peer.features and RUNS_JOBS in peer.features for peer in peers):
                types.add(agent_type)
        return frozenset(types)

    def announce(self) -> None:
        """Publish this process's store access, and give up the attempts and persisted agents of withdrawn types."""
        hosted = self._node.record.types
        types = self._types_of_other_store() | self._types
        # A withdrawn host announces weight 0, so standby hosts announce weight 1 to take over all of its agents.
        standing_in = frozenset(name for name, how in hosted.items() if how.weight <= 1 and self._needs_standby(name))
        self._record.set_store_access(StoreAccess(not self._health.is_lost, self._is_withdrawn, types, standing_in))
        if types:  # at each tick: agents may still have been on their way here
            with suppress(ValueError, LocalProtocolError):  # the flush logs it
                self._record.refresh()
            self._executor.abandon_withdrawn()
            # Only persisted agents migrate at once. Others would lose the state that they have in memory.
            for agent_type in filter(self._record.is_persisted, types):
                self._node.agents.send_all_home(agent_type)
            self._driver.schedule_flush()

    def _needs_standby(self, agent_type: str) -> bool:
        """Return whether the type's standby hosts (weight 0) must step in for a host that has withdrawn."""
        hosts = self._view.hosts(agent_type)
        has_withdrawn = any(self._view.supports(host, WITHDRAWN + agent_type) for host in hosts)
        return has_withdrawn and all(how.weight <= 1 for how in hosts.values())
