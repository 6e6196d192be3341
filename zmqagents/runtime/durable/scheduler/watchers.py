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
"""A callback that receives a watched job when the job stops running.

An argument of None means that the job's state is unknown, and must be read from the store.
"""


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
    """The registry of callbacks (watchers) that wait for jobs to change.

    This process notifies the watchers of the changes that it knows of. So waiting callers rarely need to poll the
    store.
    """

    def __init__(self, own: NodeId, home_of: Callable[[AgentKey], NodeId | None]) -> None:
        self._own = own
        self._home_of = home_of
        self._loop = asyncio.get_running_loop()
        self._by_key: dict[str, dict[Watcher, None]] = {}
        self._all: OrderedDict[Watcher, None] = OrderedDict()
        self._recent: OrderedDict[str, tuple[DurableMessage, float]] = OrderedDict()
        self._timer: asyncio.TimerHandle | None = None
        self.stand_ins = 0
        """The number of watchers whose job this process does not schedule.

        For those watchers, this process stands in for the job's home.
        """

    def add(self, agent: AgentKey, key: str, on_change: OnChange, *, dispatch: bool = False) -> Watcher:
        """Register a one-time watcher for the job ``key``, and return the watcher.

        ``on_change`` receives the job when the job stops running. It receives None instead if the caller must read the
        job from the store. If ``dispatch`` is True, sending the job to a host also triggers ``on_change(None)``.
        """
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
        """Watch a job during the ``with`` block, yielding a future for its next change.

        The future's result is the changed job, or None if the caller must read the job from the store. If ``dispatch``
        is True, the future also resolves when the job is sent to a host.
        """
        change: asyncio.Future[DurableMessage | None] = self._loop.create_future()

        watcher = self.add(agent, key, partial(try_set_result, change), dispatch=dispatch)
        try:
            yield change
        finally:
            self.remove(watcher)

    def notify_one(self, watcher: Watcher, message: DurableMessage | None) -> None:
        """Unregister the watcher, and pass ``message`` to its ``on_change`` callback.

        Do nothing if the watcher is no longer registered.
        """
        if self.remove(watcher):
            watcher.on_change(message)

    def _recheck(self) -> None:
        """Tell the oldest watcher to read its job from the store, in case a notification was lost.

        The watcher is told only once its ``recheck_s`` time has passed. A timer repeats this check while watchers
        exist.
        """
        self._timer = None
        if self._all:
            oldest = next(iter(self._all))
            wait_s = oldest.recheck_s - self._loop.time()
            self._timer = self._loop.call_later(max(wait_s, RECHECK_EVERY_S), self._recheck)
            if wait_s <= 0:
                self.notify_one(oldest, None)

    def recent(self, key: str) -> DurableMessage | None:
        """Return the cached job ``key`` if it succeeded within the last ``RECENT_S`` seconds, else None.

        The cache saves a store read when a quick job ends before its submitter asks for the result.
        """
        recent = self._recent.get(key)
        return recent[0] if recent is not None and self._loop.time() < recent[1] else None

    def forget(self, key: str) -> None:
        """Remove a job from the cache of recently succeeded jobs.

        Call this when the job's stored record has changed.
        """
        self._recent.pop(key, None)

    def notify(self, key: str, message: DurableMessage | None) -> None:
        """Pass ``message``, the new version of the job ``key``, to all of the job's watchers.

        If ``message`` is None, the watchers must read the job from the store. A job that has succeeded is also cached
        briefly for ``recent``.
        """
        self._recent.pop(key, None)
        if message is not None and message.phase is JobPhase.SUCCEEDED:
            retained = message if len(message.body or b"") <= MAX_RECENT_BYTES else message.header()
            self._recent[key] = retained, self._loop.time() + min(RECENT_S, message.retention_ms / 1_000)
            if len(self._recent) > MAX_RECENT:
                self._recent.popitem(last=False)
        for watcher in tuple(self._by_key.get(key, ())):
            self.notify_one(watcher, message)

    def dispatched(self, key: str) -> None:
        """Notify watchers that the job ``key`` has been sent to a host.

        Only watchers that were added with ``dispatch=True`` are notified.
        """
        for watcher in tuple(self._by_key.get(key, ())):
            if watcher.wants_dispatch:
                self.notify_one(watcher, None)

    def homes_changed(self) -> None:
        """Wake each watcher whose job has a new home.

        Also clear the cache of recently succeeded jobs.
        """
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
    """A snapshot of one agent type's unfinished jobs, kept current with this process's own writes."""

    hosts_version: int
    keys: dict[AgentKey, set[str]] = field(default_factory=dict)
    unknown: set[AgentKey] = field(default_factory=set)
    """The agents for which the snapshot is incomplete, because some of their jobs are in a separate backlog queue."""
    count: int = 0
    is_complete: bool = False
    valid_until_s: float = math.inf
    settled: asyncio.Event = field(default_factory=asyncio.Event)
    """An event that tells callers to stop waiting for the snapshot to load.

    It is set when loading ends, or earlier if loading needs more than one page.
    """


class UnfinishedJobs:
    """A cache of the keys of unfinished jobs, for the agents that this process schedules.

    It may also contain jobs that have just finished.
    """

    def __init__(self, view: ClusterView, tasks: Tasks) -> None:
        self._view = view
        self._tasks = tasks
        self._loop = asyncio.get_running_loop()
        self._by_type: dict[str, list[_Unfinished]] = {}
        """The snapshots of each agent type's unfinished jobs, newest last.

        An older snapshot stays in use while the newest is loading from the store.
        """

    def note(self, key: str, message: DurableMessage | None) -> None:
        """Update the cache after a change to the job ``key``.

        ``message`` is the job's new version, which need not be stored yet. Pass None if the job's state is unknown. The
        job then counts as unfinished.
        """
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
        """Discard the cached job keys of an agent type.

        Call this when other processes may have written jobs of that type.
        """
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
        known = next((one for one in self._reads_of(queue.agent_type) if one.is_complete), None)
        return None if known is None or agent in known.unknown else list(known.keys.get(agent, ()))

    def _reads_of(self, agent_type: str) -> list[_Unfinished]:
        """Return the cached snapshots of the agent type's unfinished jobs.

        Snapshots from before the last change of hosts are left out, because they may lack jobs that other hosts wrote.
        """
        return [one for one in self._by_type.get(agent_type, ()) if one.hosts_version == self._view.version]

    async def _read(self, known: _Unfinished, queue: DueQueue) -> None:
        """Load an agent type's unfinished jobs into the snapshot ``known``.

        The jobs come from the in-memory ``queue`` and from the store. A timer discards the snapshot later.
        """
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
        others = [one for one in self._by_type.pop(agent_type, ()) if one is not known]
        if others:
            self._by_type[agent_type] = others
