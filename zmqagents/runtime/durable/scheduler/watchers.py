"""Tracks unfinished jobs, and the callers that are waiting for jobs.

Keeping both in memory saves reads of the store.
"""

from __future__ import annotations

import asyncio
import math
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TypeAlias

from msgspec import Struct, field

from zmqagents._tasks import try_set_result
from zmqagents.errors import StoreError
from zmqagents.protocol.wire.ids import AgentKey, NodeId, agent_type_of
from zmqagents.runtime.cluster.view import ClusterView
from zmqagents.runtime.durable.core.message import DurableMessage, JobPhase, Kind
from zmqagents.runtime.durable.scheduler.due_queue import DueQueue
from zmqagents.runtime.durable.store.storage import PAGE, START, MessageStore, Position
from zmqagents.runtime.schema import blocked_queue_of, queue_of, split_key
from zmqagents.runtime.tasks import Tasks

# -- watchers ------------------------------------------------------------------------------------------------------
# The requests that wait at a home for one of its jobs to change.

MIN_RECHECK_S = 20.0
RECHECK_EVERY_S = 0.2  # one watcher at a time, however many there are
STAND_IN_S = 0.25  # in a process that is not the job's home, and so is notified of nothing
MAX_RECENT = 256  # outcomes retained for a request that is on its way
MAX_RECENT_BYTES = 32 << 10  # of one; a larger job is retained without its body
RECENT_S = 1.0

OnChange: TypeAlias = Callable[[DurableMessage | None], None]
"""A callback that receives a watched job when it stops running, or None if it must be read from the store."""


class Watcher(Struct, eq=False):
    """A one-time subscription to the next change of a job."""

    agent: AgentKey
    key: str
    on_change: OnChange
    wants_dispatch: bool
    """Whether the watcher is also notified when the job is sent to a host."""
    home: NodeId | None
    recheck_s: float


class Watchers:
    """The callbacks that wait for jobs to change, so that callers rarely need to poll the store."""

    def __init__(self, own: NodeId, home_of: Callable[[AgentKey], NodeId | None]) -> None:
        self._own = own
        self._home_of = home_of
        self._loop = asyncio.get_running_loop()
        self._by_key: dict[str, dict[Watcher, None]] = {}
        self._all: OrderedDict[Watcher, None] = OrderedDict()
        self._recent: OrderedDict[str, tuple[DurableMessage, float]] = OrderedDict()
        self._timer: asyncio.TimerHandle | None = None
        self.stand_ins = 0
        """The number of watchers whose job has another home, or none."""

    def add(self, agent: AgentKey, key: str, on_change: OnChange, *, dispatch: bool = False) -> Watcher:
        """Register a one-time watcher. With ``dispatch``, sending the job to a host also calls ``on_change(None)``."""
        home = self._home_of(agent)
        is_home = home == self._own
        recheck_s = self._loop.time() + (MIN_RECHECK_S if is_home else STAND_IN_S)
        watcher = Watcher(agent, key, on_change, dispatch, home, recheck_s)
        self._by_key.setdefault(key, {})[watcher] = None
        self._all[watcher] = None
        self.stand_ins += not is_home
        if not is_home and home is not None:  # only the job's home learns of changes, so the caller must ask it
            self._loop.call_later(STAND_IN_S, self.notify_one, watcher, None)
        elif self._timer is None:
            self._timer = self._loop.call_later(STAND_IN_S, self._recheck)
        return watcher

    def remove(self, watcher: Watcher) -> bool:
        """Unregister a watcher, and return whether it was still registered."""
        if watcher not in self._all:
            return False
        self.stand_ins -= watcher.home != self._own
        of_key = self._by_key[watcher.key]
        del self._all[watcher], of_key[watcher]
        if not of_key:
            del self._by_key[watcher.key]
        return True

    @contextmanager
    def watch(self, agent: AgentKey, key: str, *, dispatch: bool) -> Iterator[asyncio.Future[DurableMessage | None]]:
        """Watch a job during the ``with`` block, yielding a future of what ``add`` would pass to ``on_change``."""
        change: asyncio.Future[DurableMessage | None] = self._loop.create_future()

        watcher = self.add(agent, key, partial(try_set_result, change), dispatch=dispatch)
        try:
            yield change
        finally:
            self.remove(watcher)

    def notify_one(self, watcher: Watcher, message: DurableMessage | None) -> None:
        """Unregister and call a watcher, if it is still registered."""
        if self.remove(watcher):
            watcher.on_change(message)

    def _recheck(self) -> None:
        """Make the oldest watcher read the store once its ``recheck_s`` has passed, in case a notification was lost."""
        self._timer = None
        if self._all:
            oldest = next(iter(self._all))
            wait_s = oldest.recheck_s - self._loop.time()
            self._timer = self._loop.call_later(max(wait_s, RECHECK_EVERY_S), self._recheck)
            if wait_s <= 0:
                self.notify_one(oldest, None)

    def recent(self, key: str) -> DurableMessage | None:
        """Return the job if it succeeded within ``RECENT_S``, which saves a quick job's submitter a store read."""
        recent = self._recent.get(key)
        return recent[0] if recent is not None and self._loop.time() < recent[1] else None

    def forget(self, key: str) -> None:
        """Remove a job from the ``recent`` cache, because its record has changed."""
        self._recent.pop(key, None)

    def notify(self, key: str, message: DurableMessage | None) -> None:
        """Pass a job's new version, or None if unknown, to its watchers, and cache a success for ``recent``."""
        self._recent.pop(key, None)
        if message is not None and message.phase is JobPhase.SUCCEEDED:
            retained = message if len(message.body or b"") <= MAX_RECENT_BYTES else message.header()
            self._recent[key] = retained, self._loop.time() + min(RECENT_S, message.retention_ms / 1_000)
            if len(self._recent) > MAX_RECENT:
                self._recent.popitem(last=False)
        for watcher in tuple(self._by_key.get(key, ())):
            self.notify_one(watcher, message)

    def dispatched(self, key: str) -> None:
        """Tell the watchers with ``dispatch=True`` that the job has been sent to a host."""
        for watcher in tuple(self._by_key.get(key, ())):
            if watcher.wants_dispatch:
                self.notify_one(watcher, None)

    def homes_changed(self) -> None:
        """Wake each watcher whose job has a new home, and clear the ``recent`` cache."""
        self._recent.clear()
        for watcher in tuple(self._all):
            if self._home_of(watcher.agent) != watcher.home:
                self.notify_one(watcher, None)


# -- unfinished jobs -----------------------------------------------------------------------------------------------
# Each turn of a conversation lists the unfinished ones, which must not cost more for every turn that has finished.
#
# The type's queues in the store hold just the unfinished jobs. A home reads them when it is first asked, and then
# follows its own writes. Like the scheduler, it notices within about a sweep what others have written without a notice.

MAX_UNFINISHED = 20_000  # of a type, about 4 MiB. With more, a listing searches the agent's jobs
MIN_VALID_S = 5.0
VALID_PER_JOB_S = 0.005  # keeps the cost of reading long queues again near 0.2 % of a core


class _Unfinished(Struct, eq=False):
    """A snapshot of one agent type's unfinished jobs, updated with this process's own writes."""

    hosts_version: int
    keys: dict[AgentKey, set[str]] = field(default_factory=dict)
    unknown: set[AgentKey] = field(default_factory=set)
    """The agents for which the snapshot is incomplete, because they have a backlog."""
    count: int = 0
    is_complete: bool = False
    valid_until_s: float = math.inf
    settled: asyncio.Event = field(default_factory=asyncio.Event)
    """An event that is set when loading ends or needs a second page, so that callers stop waiting."""


class UnfinishedJobs:
    """A cache of the keys of unfinished jobs, for the agents that this process schedules.

    It may also contain jobs that have just finished.
    """

    def __init__(self, view: ClusterView, tasks: Tasks) -> None:
        self._view = view
        self._tasks = tasks
        self._loop = asyncio.get_running_loop()
        self._by_type: dict[str, list[_Unfinished]] = {}
        """Each agent type's snapshots, newest last. An older one is used while the newest loads."""

    def note(self, key: str, message: DurableMessage | None) -> None:
        """Note a job's new version, which need not be stored yet. None means unknown, and counts as unfinished."""
        if not self._by_type:
            return
        agent, kind, _ = split_key(key)
        for known in self._by_type.get(agent_type_of(agent), ()) if kind == Kind.JOB else ():
            # When in doubt, keep the key: an extra key only costs a read, but a missing one would hide a job.
            if message is None or message.is_pending:
                known.keys.setdefault(agent, set()).add(key)
            elif agent in known.keys:
                known.keys[agent].discard(key)
                if not known.keys[agent]:
                    del known.keys[agent]

    def forget(self, agent_type: str) -> None:
        """Discard an agent type's snapshots, because other processes may have written its jobs."""
        self._by_type.pop(agent_type, None)

    async def keys_of(self, agent: AgentKey, queue: DueQueue) -> list[str] | None:
        """Return the keys of the agent's unfinished jobs, or None if the caller has to search the store for them."""
        if queue.reader.complete_ms < 0 or self._view.is_split:  # backlogs are yet to be found, or others write too
            return None
        reads = self._reads_of(queue.agent_type)
        if not reads or reads[-1].valid_until_s <= self._loop.time():
            reads = self._by_type[queue.agent_type] = [*reads, _Unfinished(self._view.version)]
            self._tasks.spawn(self._read(reads[-1], queue), self._tasks.context)
        await reads[-1].settled.wait()
        # The hosts may have changed during the wait, so look the snapshots up again.
        known = next((snapshot for snapshot in self._reads_of(queue.agent_type) if snapshot.is_complete), None)
        return None if known is None or agent in known.unknown else list(known.keys.get(agent, ()))

    def _reads_of(self, agent_type: str) -> list[_Unfinished]:
        """Return the type's snapshots since the last change of hosts. Older ones may lack other hosts' writes."""
        return [
            snapshot for snapshot in self._by_type.get(agent_type, ()) if snapshot.hosts_version == self._view.version
        ]

    async def _read(self, known: _Unfinished, queue: DueQueue) -> None:
        """Fill the snapshot ``known`` from memory and the store, and set a timer that discards it."""
        agent_type = queue.agent_type
        # Attempts and spills move jobs between the queues during the read, so it could miss them in each.
        in_memory = queue.started_or_waiting()
        known.count = len(in_memory)
        for key in in_memory[:MAX_UNFINISHED]:
            self.note(key, None)
        known.unknown = queue.agents_with_backlogs()
        valid_s = 0.0
        try:
            names = queue_of(agent_type), blocked_queue_of(agent_type)
            await asyncio.gather(*(self._read_queue(known, queue.storage, name) for name in names))
            known.unknown |= queue.agents_with_backlogs()
            known.is_complete = known.count <= MAX_UNFINISHED
            valid_s = max(MIN_VALID_S, known.count * VALID_PER_JOB_S)
        except StoreError:  # the listing's own read reports it
            pass
        finally:
            known.valid_until_s = self._loop.time() + valid_s
            if known in self._by_type.get(agent_type, ()):
                self._by_type[agent_type] = [known]
            self._loop.call_later(2 * valid_s, self._drop, agent_type, known)
            known.settled.set()

    async def _read_queue(self, known: _Unfinished, storage: MessageStore, name: str) -> None:
        after: Position | None = START
        while after is not None and known.count <= MAX_UNFINISHED:
            messages, after = await storage.page(name, after, PAGE)
            known.count += len(messages)
            for job in messages:
                if job.kind is Kind.JOB and self._view.home(job.agent) == self._view.own:
                    known.keys.setdefault(job.agent, set()).add(job.key)
            if after is not None:
                known.settled.set()

    def _drop(self, agent_type: str, known: _Unfinished) -> None:
        others = [snapshot for snapshot in self._by_type.pop(agent_type, ()) if snapshot is not known]
        if others:
            self._by_type[agent_type] = others
