"""Replays stopped jobs when their type's hosts change, since a new worker's code may match.

Only a replay shows whether it does. Each home replays the jobs of its own agents, in the background and at a limited
rate, so that thousands of them don't delay other work after each restart.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from itertools import batched

from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.runtime.cluster.view import ClusterView
from zmqagents.runtime.durable.core.message import NEVER_MS, DurableMessage
from zmqagents.runtime.durable.scheduler.reader import RESCAN_S, RETRY_S
from zmqagents.runtime.durable.store.retries import retrying
from zmqagents.runtime.durable.store.storage import MessageStore
from zmqagents.runtime.schema import blocked_queue_of
from zmqagents.runtime.tasks import Tasks

BATCH = 50
PAUSE_S = 0.25  # after each batch; a short replay takes about 2 ms, so they use less than half of a core


class StoppedJobs:
    """Requeues the stopped jobs of this home's agents after each change of hosts."""

    def __init__(
        self,
        view: ClusterView,
        store: MessageStore,
        tasks: Tasks,
        *,
        is_home: Callable[[AgentKey], bool],
        unblock: Callable[[list[DurableMessage]], Awaitable[None]],
    ) -> None:
        self._view = view
        self._store = store
        self._tasks = tasks
        self._is_home = is_home
        self._unblock = unblock
        self._hosts: dict[str, object] = {}
        """What hosted each agent type at the start of its latest scan."""
        self._rescans_s: dict[str, float] = {}
        """The event-loop time of each type's follow-up scan."""
        self._scans: dict[str, asyncio.Task[None]] = {}

    async def replay_if_hosts_changed(self, agent_types: Collection[str]) -> None:
        """Start replaying the stopped jobs of the types whose hosts have changed. Raises StoreError."""
        now_s = asyncio.get_running_loop().time()
        hosts = {name: self._hosts_of(name) for name in agent_types}
        changed = {name for name in hosts if self._hosts.get(name) != hosts[name]}
        # A host that has not heard of the change offers no job to the new one, so each type is scanned once again.
        self._scans = {name: scan for name, scan in self._scans.items() if not scan.done()}
        rescans = {name for name, at_s in self._rescans_s.items() if at_s <= now_s and name not in self._scans}
        names = sorted(changed | rescans)
        oldest_ms = await self._store.oldest([*map(blocked_queue_of, names)], NEVER_MS) if names else []
        for name, due_ms in zip(names, oldest_ms, strict=True):
            if name in self._scans:
                self._scans.pop(name).cancel()
            if due_ms is not None:
                scan = retrying(
                    partial(self._scan, name), pause_s=RETRY_S, essential_for=f"the blocked jobs of {name!r}"
                )
                self._scans[name] = self._tasks.spawn(scan, self._tasks.context)
        # Remember the hosts last, so that a query that fails is repeated.
        self._hosts = hosts
        self._rescans_s = {name: at_s for name, at_s in self._rescans_s.items() if name not in rescans}
        self._rescans_s.update(dict.fromkeys(changed, now_s + RESCAN_S))

    def close(self) -> None:
        """Requeue no more jobs."""
        for scan in self._scans.values():
            scan.cancel()

    def _hosts_of(self, agent_type: str) -> object:
        view = self._view
        instance_hosts = view.instance_type_hosts(agent_type)
        own_instances = view.node.record.pinned if view.own in instance_hosts else None
        return dict(view.claimants(agent_type)), frozenset(view.hosts(agent_type)), instance_hosts, own_instances

    async def _scan(self, agent_type: str) -> None:
        async for page in self._store.in_queue(blocked_queue_of(agent_type), after=(NEVER_MS, "")):
            jobs = sorted(filter(self._may_match, page), key=lambda job: (job.position_ms, job.created_us))
            for batch in batched(jobs, BATCH, strict=False):
                await self._unblock(list(batch))
                await asyncio.sleep(PAUSE_S)

    def _may_match(self, job: DurableMessage) -> bool:
        """Return whether this process schedules the job, and its replay may run elsewhere than the last one did."""
        has_stopped_here = job.runner == self._view.own and not self._view.is_stateless(job.agent)
        return self._is_home(job.agent) and not has_stopped_here
