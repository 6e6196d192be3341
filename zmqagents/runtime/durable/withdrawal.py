"""Hands this process's work to other hosts while they can reach the store and it can't (SPEC.md section 8.4.6).

The process *withdraws* from an agent type by announcing a placement weight of 0, which makes peers of any release
choose other homes for the type's agents. First it asks another host of the type to make a test write, so nothing moves
if the store is down for everyone. Persisted agents migrate at once. Agents that are not persisted would lose their
in-memory state, so they stay until durable work arrives for them.

*Rejected:* unregistering the types, which would hide the remaining agents from a census; and skipping the test write
for peers that have reported no failure, since an idle or hung peer may not have noticed the outage.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from types import NoneType

from zmqagents._platform import environment
from zmqagents.driver import Driver
from zmqagents.errors import LocalProtocolError, StoreError
from zmqagents.protocol.wire.frames import Operation
from zmqagents.protocol.wire.ids import NodeId
from zmqagents.protocol.wire.records import REACHES_STORE, WITHDRAWN, Phase
from zmqagents.runtime.cluster.presence import MemberRecord, StoreAccess
from zmqagents.runtime.cluster.view import ClusterView
from zmqagents.runtime.durable.attempt.executor import Executor
from zmqagents.runtime.operations.requests import Handler, NoResponse, Operations, OperationSpec
from zmqagents.runtime.tasks import Tasks
from zmqagents.state.group_commit import GroupCommit

logger = logging.getLogger("zmqagents")

# Time is counted in ticks, so that a blocked event loop is not taken for a store that hangs.
TICK_S = 1.0
FAILED_TICKS = 5  # more with failures than without; a reconnection or a failover takes fewer
PROBE_TICKS = 4  # without any request; where there are heartbeats, they come sooner
RECOVERY_TICKS, MAX_RECOVERY_TICKS = 5, 320  # in a row without a failure; doubled by each withdrawal
STABLE_TICKS = 600  # after this many, earlier withdrawals are forgotten
CHECK_S = 3.0

CHECK_STORE = OperationSpec[None, None](Operation.CHECK_STORE, NoneType, NoneType, background=True, detached=True)


class StoreHealth:
    """Decides from periodic samples whether the store is unreachable, with hysteresis and without I/O."""

    def __init__(self) -> None:
        self.is_lost = False
        self._score = self._good_ticks = self._withdrawals = 0

    def record(self, *, failed: bool, is_needed: bool) -> None:
        """Add one periodic sample of whether the store has ``failed``, and update ``is_lost``.

        After repeated outages, more and more good samples are normally required to clear ``is_lost``. Pass
        ``is_needed`` if no other host can do this process's work: the minimum number of good samples then suffices.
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
        """Record that this process has handed its work to other hosts because it lost the store.

        To prevent flapping, each further call doubles how long the store must stay healthy to count as recovered.
        """
        self._withdrawals += 1


class Withdrawal:
    """Monitors the store, and hands this process's work to peers while they can reach the store and it can't."""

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
        self._health = StoreHealth()
        self._counts = store.responses, store.failures
        self._idle_ticks = 0
        self._is_withdrawn = False
        self._types: set[str] = set()

    def handlers(self) -> list[Handler]:
        """Return the handler for a peer's request to test whether this process can write to the store."""
        return [CHECK_STORE.served_by(self._check)]

    async def _check(self, _: None) -> None:
        await self._store.check_writable()

    def start(self) -> None:
        """Start monitoring the store in a background task, which runs until the runtime cancels it."""
        self._tasks.spawn(self._run(), self._tasks.context)

    async def _run(self) -> None:
        confirmed: set[NodeId] = set()
        while True:
            await asyncio.sleep(TICK_S)
            has_failed = self._observe()
            is_cut_off = has_failed and self._health.is_lost and self._view.is_active
            # Withdraw only if the store still fails here after a peer has written to it. Otherwise it may be down for
            # everyone, and moving agents would help nobody.
            if is_cut_off and confirmed:
                self._withdraw(confirmed)
            elif self._is_withdrawn and not self._health.is_lost:
                logger.warning("this process reaches the state store again, and resumes hosting")
                self._is_withdrawn = False
                self._types.clear()
            self._announce()
            confirmed = await self._confirm_peers() if is_cut_off else set()
            if confirmed:  # only a failure from now on counts: the store may have just come back for everyone
                self._counts = self._store.responses, self._store.failures
            # An idle process sends no requests, so without a probe it would notice neither a loss nor a recovery.
            is_due = has_failed or self._health.is_lost or self._idle_ticks >= PROBE_TICKS
            if is_due and not self._store.is_busy and self._view.size > 1:
                self._tasks.spawn(self._probe(), self._tasks.context)

    def _observe(self) -> bool:
        """Sample the store's health, and return whether a request has failed or hung since the last tick."""
        store, (responses, failures) = self._store, self._counts
        self._counts = store.responses, store.failures
        has_responded = store.responses > responses
        failed = store.failures > failures or (store.is_busy and not has_responded)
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
        """Return the other active hosts of ``agent_type`` (or all members, for None) that reach our store."""
        view = self._view
        records = view.members() if agent_type is None else filter(None, map(view.member, view.hosts(agent_type)))
        return [
            record.node_id
            for record in records
            if self._feature in record.features and record.phase is Phase.ACTIVE and record.node_id != view.own
        ]

    async def _confirm_peers(self) -> set[NodeId]:
        """Ask peers to make a test write to the store, and return the peers that succeeded.

        The peers are chosen to include another host of each agent type that this process still hosts, where possible.
        """
        asked: set[NodeId] = set()
        for agent_type in [*self._node.record.types.keys() - self._types, *([] if self._is_withdrawn else [None])]:
            if (peers := self._peers(agent_type)) and asked.isdisjoint(peers):
                asked.add(environment.current.random.choice(peers))
        return set(filter(None, await asyncio.gather(*map(self._confirm, asked))))

    async def _confirm(self, node_id: NodeId) -> NodeId | None:
        response = await self._operations.try_ask(node_id, CHECK_STORE, None, timeout_s=CHECK_S)
        return None if isinstance(response, NoResponse) else node_id

    def _withdraw(self, confirmed: set[NodeId]) -> None:
        """Give up hosting the agent types that one of the ``confirmed`` peers can take over."""
        self._types.update(name for name in self._node.record.types if not confirmed.isdisjoint(self._peers(name)))
        if not self._is_withdrawn:
            self._is_withdrawn = True
            self._health.withdrew()
            logger.error(
                "this process has lost the state store, which %s still reaches. Other hosts take over its persisted"
                " agents and durable work until it reaches the store again",
                self._node.label(min(confirmed)),
            )

    def _announce(self) -> None:
        """Tell the cluster whether this process can reach the store.

        If this process has stopped hosting some agent types because it lost the store, also abandon their running
        durable work and migrate their persisted agents.
        """
        hosted = self._node.record.types
        standing_in = frozenset(name for name, how in hosted.items() if how.weight <= 1 and self._needs_standby(name))
        access = StoreAccess(not self._health.is_lost, self._is_withdrawn, frozenset(self._types), standing_in)
        self._record.set_store_access(access)
        if self._types:  # at each tick: agents may still have been on their way here
            with suppress(ValueError, LocalProtocolError):  # the flush logs it
                self._record.refresh()
            self._executor.abandon_withdrawn()
            for agent_type in self._types:
                # Only persisted agents migrate at once. Others would lose the state that they have in memory.
                if agent_type in hosted and hosted[agent_type].store:
                    self._node.agents.send_all_home(agent_type)
            self._driver.schedule_flush()

    def _needs_standby(self, agent_type: str) -> bool:
        """Return whether the agent type's standby hosts (those configured with weight 0) should announce weight 1.

        They should if some host has lost the store and no host has a weight above 1. A host that has lost the store
        announces weight 0, so the standby hosts need a higher weight to take over all of its agents.
        """
        hosts = self._view.hosts(agent_type)
        has_withdrawn = any(self._view.supports(host, WITHDRAWN + agent_type) for host in hosts)
        return has_withdrawn and all(how.weight <= 1 for how in hosts.values())
