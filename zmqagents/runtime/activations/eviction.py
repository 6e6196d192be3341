"""Removes idle persisted agents from memory, so that memory use doesn't grow with every agent ever activated.

If the runtime's ``idle_s`` is set, persisted agents are evicted after that idle time. A subclass of ``Evictable`` can
set its own ``idle_s``. When the idle ``Evictable`` agents are too many, or their stored states too large together, the
least recently used ones are also evicted, provided that they can be fully restored from their saved states.

The bound on bytes has no grace period, and growth brings the next scan forward. Otherwise a worker's peak memory would
depend on how many photos it can receive in a second.
"""

from __future__ import annotations

import asyncio
import contextvars
import math
from collections.abc import Callable, Mapping, Sequence
from itertools import accumulate
from operator import attrgetter
from typing import cast

from zmqagents.config import DEFAULT_IDLE_BYTES
from zmqagents.driver import Driver
from zmqagents.protocol.agents.activations import ACTIVE
from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.protocol.wire.records import Phase
from zmqagents.runtime.activations.activation import Activation
from zmqagents.runtime.activations.catalog import Catalog, Evictable
from zmqagents.runtime.activations.reclaiming import reclaimer
from zmqagents.runtime.activations.state_manager import SAVES
from zmqagents.runtime.tasks import Tasks

MAX_EVICTABLE = 256  # idle agents per process; a conversation takes some 50 KiB, and more with each turn
MIN_IDLE_S = 1.0  # before that bound evicts an agent, so that a busy set of more agents is not reloaded all the time
SCAN_S = 1.0
SCAN_S_PER_AGENT = 0.0002  # with very many agents that have to stay, scans take about 1 % of the time
SCAN_BYTES = 4 << 20  # states may grow by this much before a scan is due; storing it takes far longer than a scan
QUICK_SCANS = 20  # that follow such growth
QUICK_SCAN_S = 0.02
PAUSE_S = 0.01  # between two batches


class Evictor:
    """Periodically removes idle persisted agents from memory, by calling ``drop`` with their keys."""

    def __init__(
        self,
        catalog: Catalog,
        driver: Driver,
        tasks: Tasks,
        drop: Callable[[AgentKey], object],
        idle_s: float | None,
        max_idle_bytes: int = DEFAULT_IDLE_BYTES,
    ) -> None:
        self._catalog = catalog
        self._states = catalog.states
        self._driver = driver
        self._agents = driver.node.agents
        self._tasks = tasks
        self._drop = drop
        self._idle_s = math.inf if idle_s is None else idle_s
        self._max_idle_bytes = max_idle_bytes
        self._eviction: asyncio.Task[None] | None = None
        self._next_scan: asyncio.Handle
        self._context = contextvars.copy_context()
        """The context of scans. Growth is reported in a handler's context, which they must not inherit."""
        self._grown_bytes = 0
        """The growth of the loaded states since growth last caused a scan."""
        self._quick_scans = 0
        """How many of the next scans come after ``QUICK_SCAN_S``."""

    def start(self) -> None:
        """Scan periodically for idle agents until the driver closes, if there is a store."""
        if self._states.has_store:
            self._scan()
            self._states.watch_growth(self._note_growth)

    def _note_growth(self, added_bytes: int) -> None:
        self._grown_bytes += added_bytes
        if self._grown_bytes >= SCAN_BYTES:
            self._grown_bytes = 0
            # One scan is not enough: the agent that has grown is idle only after its commit.
            self._quick_scans = QUICK_SCANS
            self._next_scan.cancel()
            self._next_scan = asyncio.get_running_loop().call_soon(self._scan, context=self._context)

    def _scan(self) -> None:
        if self._driver.closed:
            return
        is_evicting = self._eviction is not None and not self._eviction.done()
        is_active = self._driver.node.record.phase is Phase.ACTIVE
        if is_active and not is_evicting:
            self._quick_scans = max(self._quick_scans - 1, 0)
            reclaimer.reclaim()  # not in the eviction's own task, which refers to the agents until it ends
            self._retire_vacated()
            surplus = self._surplus()
            if surplus or next(self._states.idle(self._idle_s), None) is not None:
                self._eviction = self._tasks.spawn(self._evict_all(surplus))
        usual_s = QUICK_SCAN_S if self._quick_scans and is_active else SCAN_S
        interval_s = max(min(usual_s, self._idle_s / 4), SCAN_S_PER_AGENT * len(self._catalog.evictable))
        self._next_scan = asyncio.get_running_loop().call_later(interval_s, self._scan)

    def _retire_vacated(self) -> None:
        """Tell the protocol layer that agents which lost their instance, as in a rollback, are no longer active."""
        catalog = self._catalog
        for key in list(catalog.vacated):
            if catalog.closings.awaited(key) is not None:  # another process would create the next instance too early
                continue
            is_back = key in catalog.instances or key in catalog.arrived or catalog.is_activating(key)
            needs_no_retiring = is_back or self._agents.activations.get(key) is None
            if needs_no_retiring or (self._may_go(key) and self._agents.retire(key)):
                catalog.vacated.remove(key)

    def _may_go(self, key: AgentKey) -> bool:
        """Return whether the agent is idle, and its next message may go to its home."""
        node = self._driver.node
        if self._catalog.is_expected_here(key) and node.directory.home(key) != node.node_id:
            return False
        entry = self._agents.activations.get(key)
        return entry is not None and entry.state is ACTIVE and not entry.running

    def _surplus(self) -> dict[Activation, float]:
        """Return the ``Evictable`` agents that exceed their own ``idle_s`` or the bounds, with their last uses."""
        now_s = asyncio.get_running_loop().time()
        expired = []
        idle = []
        for key, agent in self._catalog.evictable.items():
            activation = self._states.get(key)
            if activation is None or self._is_running(key) or agent.idle_s == math.inf:
                continue
            if agent.idle_s is not None and now_s - activation.checked_s >= agent.idle_s:
                expired.append(activation)
            else:
                idle.append(activation)
        return {evicted: evicted.checked_s for evicted in expired + self._beyond_bounds(idle, now_s)}

    def _beyond_bounds(self, idle: Sequence[Activation], now_s: float) -> list[Activation]:
        """Return those of the idle agents that can be restored, and that exceed the bounds."""
        if len(idle) <= MAX_EVICTABLE and sum(activation.stored_bytes for activation in idle) <= self._max_idle_bytes:
            return []
        restorable = [activation for activation in idle if cast("Evictable", activation.agent).is_restorable()]
        restorable.sort(key=attrgetter("checked_s"), reverse=True)
        totals = accumulate(activation.stored_bytes for activation in restorable)
        fitting = max(sum(total <= self._max_idle_bytes for total in totals), 1)  # the newest stays
        # Recently used agents stay even if they are too many, or a large busy set would be reloaded all the time.
        too_many = [
            activation for activation in restorable[MAX_EVICTABLE:fitting] if now_s - activation.checked_s >= MIN_IDLE_S
        ]
        return too_many + restorable[fitting:]

    async def _evict_all(self, surplus: Mapping[Activation, float]) -> None:
        selected = list(surplus)
        for start in range(0, len(selected), SAVES):
            await self._evict(
                [
                    candidate
                    for candidate in selected[start : start + SAVES]
                    if self._is_surplus(candidate, surplus[candidate])
                ]
            )
        for batch in self._states.idle(self._idle_s):
            await self._evict([candidate for candidate in batch if self._own_idle_s(candidate) is None])
            for activation in batch:  # otherwise the agents that stay would fill the next batch too
                self._states.used(activation)

    def _is_surplus(self, activation: Activation, used_s: float) -> bool:
        """Return whether to still evict an agent that was selected when its last use was at ``used_s``."""
        agent = cast("Evictable", activation.agent)
        unused_s = asyncio.get_running_loop().time() - activation.checked_s
        is_expired = agent.idle_s is not None and unused_s >= agent.idle_s
        return is_expired or (activation.checked_s == used_s and agent.is_restorable())

    def _own_idle_s(self, activation: Activation) -> float | None:
        return activation.agent.idle_s if isinstance(activation.agent, Evictable) else None

    def _is_running(self, key: AgentKey) -> bool:
        entry = self._agents.activations.get(key)
        return entry is not None and entry.running > 0

    async def _evict(self, batch: Sequence[Activation]) -> None:
        """Commit and evict a batch of idle agents, except those that become busy during the commit."""
        unused = [candidate for candidate in batch if not candidate.ended and not self._is_running(candidate.key)]
        flushed = await asyncio.gather(*(self._states.flush(activation.key) for activation in unused))
        for activation, is_flushed in zip(unused, flushed, strict=True):
            # A handler may have run during the flush, whose changes are not written yet.
            has_changes = any(
                pending is not None for pending in (activation.timer, activation.request, activation.saving)
            )
            is_safe_to_drop = is_flushed and not activation.ended and not has_changes
            if is_safe_to_drop and self._may_go(activation.key):
                if isinstance(activation.agent, Evictable):
                    activation.agent.before_eviction()
                    reclaimer.note_eviction(activation.stored_bytes)
                self._drop(activation.key)
        await asyncio.sleep(PAUSE_S)
