"""Starts the due messages of one agent type whose home is this process: in order, fairly, and in bounded memory.

::

    written here, or read ─▶ upcoming ─(due, and the reader is complete)─▶ its agent's queue ─▶ in flight
                                                                              ▲ refill    │ spill
                                                                              └─ backlog ◀┘

Capacity goes to groups in turn, and within a group to its agents in turn. A group is a tenant (``fair_by``), or else
one agent. Half of the capacity is reserved for groups that have nothing in flight.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Hashable, Sequence
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass, field
from heapq import heappop, heappush
from typing import NamedTuple, Protocol

from zmqagents.errors import StoreError
from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.runtime.durable.scheduler.reader import LOOKAHEAD_MS, Backlogs, DueBatch, QueueReader
from zmqagents.runtime.durable.store.message import DurableMessage, Kind
from zmqagents.runtime.durable.store.schema import MESSAGE
from zmqagents.runtime.durable.store.storage import START, MessageStore, Position
from zmqagents.runtime.tasks import Tasks

MAX_IN_FLIGHT = 8_192
MAX_IN_FLIGHT_PER_AGENT = 256
WEIGHT_BYTES = 8 << 10  # a message counts once more for each of these, which bounds payloads in flight to about 64 MiB
MAX_WAITING = 100_000  # keys, about 25 MiB; beyond that the reader pauses
MAX_WAITING_PER_AGENT = 512  # further jobs go to its backlog in the store
MAX_UPCOMING = 50_000  # headers, about 25 MiB; further ones are read when they are due
MAX_UNSPILLED = 1_024  # jobs on their way to backlogs; beyond that the reader pauses
RETAIN_MS = LOOKAHEAD_MS + 3_000  # a message that is due later than this is ahead of every reader's cursor
MAX_LOOKUPS, MAX_LOOKUP_RECORDS = 64, 1_024  # see ``_look_up``
BURST = 64  # messages started together, so that calls are served between them
BURST_S = 0.02  # the next burst starts when this one has ended, or after this time if its handlers are slow
MAX_PAUSES = 50  # after one burst: it may be other types that keep the store busy
RETRY_S = 0.5


class Owner(Protocol):
    """What a queue needs of the scheduler."""

    def is_ours(self, message: DurableMessage) -> bool:
        """Whether this process schedules the message."""

    def is_home(self, agent: AgentKey) -> bool:
        """Whether this process schedules the agent's jobs."""

    def group_of(self, agent: AgentKey) -> Hashable:
        """The agents of a group share one turn."""

    def is_leader(self, agent_type: str) -> bool:
        """Whether this process reads the type's queue for the other hosts."""

    def may_use_backlogs(self, agent_type: str) -> bool:
        """Whether all hosts of the type read them."""

    def release_blocked(self, agent_type: str) -> Awaitable[None]:
        """Return those of our blocked messages to the type's queue that a host can now handle."""

    def awaiting_store(self) -> int:
        """How many attempts are reading or writing their record."""

    def share(self, batch: DueBatch) -> None:
        """Send the other hosts their messages."""

    def deliver(
        self, storage: MessageStore, key: str, message: DurableMessage | None
    ) -> Awaitable[DurableMessage | None]:
        """Run a message, which is read unless it is given, until it is no longer due. Returns what is left."""


class _Waiting(NamedTuple):
    rank_ms: int
    created_us: int
    key: str
    weight: int


@dataclass(slots=True, eq=False)
class _Group:
    name: Hashable
    agents: int = 0
    weight: int = 0
    ready: OrderedDict[_Agent, None] = field(default_factory=OrderedDict)
    """Its agents that have a message to start."""


@dataclass(slots=True, eq=False)
class _Agent:
    """Exists while the agent has due messages."""

    key: AgentKey
    group: _Group
    waiting: list[_Waiting] = field(default_factory=list)
    """A heap."""
    in_flight: int = 0
    weight: int = 0
    reading: int = 0
    """How many of those in flight are being read. A message that has its body must not overtake them."""
    backlog: Position | None = None
    """From where its backlog has yet to be read."""
    added_ms: int | None = None
    """The earliest due time that was added to the backlog since the last read started."""
    adopted: Sequence[DurableMessage] = ()
    """The head of its backlog from before the type's queue was read. The former home's attempts move jobs from one to
    the other, so later reads could miss one in both."""
    unspilled: list[DurableMessage] | None = None
    """Set while a task synchronizes its backlog: the jobs that have to be moved there."""


class DueQueue:
    """The due messages of one type in one storage."""

    def __init__(
        self, agent_type: str, storage: MessageStore, backlogs: Backlogs | None, tasks: Tasks, owner: Owner
    ) -> None:
        self.agent_type = agent_type
        self.storage = storage
        self._now_ms = storage.clock.now_ms
        self._backlogs = backlogs
        self._tasks = tasks
        self._owner = owner
        self.reader = QueueReader(agent_type, storage, tasks, self, owner.share)
        self.rescan: Callable[[], None] = self.reader.rescan
        self._upcoming: list[tuple[int, int, str]] = []
        """A heap of due time, time of creation and key. An entry is stale unless ``_headers`` agrees."""
        self._headers: dict[str, DurableMessage] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._timer_ms = 0
        self._waiting: set[str] = set()
        self._in_flight: dict[str, bool] = {}
        """By key: whether the message was written by someone else since it was started."""
        self._weight = self._unspilled = 0
        self._agents: dict[AgentKey, _Agent] = {}
        self._groups: dict[Hashable, _Group] = {}
        self._idle_groups: OrderedDict[_Group, None] = OrderedDict()
        self._busy_groups: OrderedDict[_Group, None] = OrderedDict()
        """The groups that have a message to start, by whether they have any in flight."""
        self._is_ramping_up = False
        self._lookups: dict[AgentKey, bool] = {}
        """By agent: whether it has to be repeated."""

    # -- for the scheduler -------------------------------------------------------------------------------------

    def changed(self, key: str, message: DurableMessage | None, *, in_backlog: bool = False) -> None:
        """A message has been written, or deleted."""
        if key in self._in_flight:
            self._in_flight[key] = True
            return
        self._headers.pop(key, None)
        self._waiting.discard(key)
        if message is None or not message.is_pending or not self._owner.is_ours(message):
            return
        if self.can_start(message):
            self._start(self._agent(message.agent), key, _weight_of(message), message)
        elif in_backlog:
            self._added_to_backlog(self._agent(message.agent), message)
        else:
            self.offer(message)
            self.release()

    def can_start(self, message: DurableMessage) -> bool:
        """Whether a message of ours would start at once: it is due, nothing precedes it, and there is capacity."""
        due_ms, agent = message.due_ms, self._agents.get(message.agent)
        if due_ms > min(self._now_ms(), self.reader.complete_ms) or (self._upcoming and self._upcoming[0][0] <= due_ms):
            return False
        if agent is not None and (agent.waiting or agent.reading or agent.backlog is not None):
            return False
        if message.key in self._in_flight or self.reader.closed:
            return False
        group = self._groups.get(self._owner.group_of(message.agent)) if agent is None else agent.group
        if group is None or not (group.weight or group.ready):
            return self._weight < MAX_IN_FLIGHT
        is_below_share = agent is None or agent.weight < MAX_IN_FLIGHT_PER_AGENT
        return is_below_share and not self._busy_groups and self._weight < MAX_IN_FLIGHT // 2

    def start_new(self, job: DurableMessage, storage: MessageStore) -> None:
        """Start a job that ``can_start``, and that ``storage`` inserts with its first write."""
        self._start(self._agent(job.agent), job.key, _weight_of(job), job, storage)

    def backlog_for(self, job: DurableMessage) -> str | None:
        """The queue in which to insert a new job, if that is its agent's backlog."""
        agent = self._agents.get(job.agent)
        if agent is None or self._backlogs is None or job.due_ms > self._now_ms() or not self._spills(agent, job):
            return None
        return self._backlogs.queue_for(job.agent)

    def expedite(self, message: DurableMessage) -> None:
        """Start a due message beyond the limits: a handler waits for it, and may be what fills them."""
        if message.key not in self._in_flight and message.is_pending and message.due_ms <= self._now_ms():
            self._headers.pop(message.key, None)
            self._waiting.discard(message.key)
            self._start(self._agent(message.agent), message.key, 0, message)

    def is_delivering(self, key: str) -> bool:
        """Whether the message is in flight, and nobody else is known to have written it."""
        return self._in_flight.get(key) is False

    def adopt_backlog(self, key: AgentKey, due_ms: int, head: Sequence[DurableMessage] = ()) -> None:
        """The agent has a backlog in the store, whose first job has this due time. For ``head``, see ``_Agent``."""
        if self._owner.is_home(key):
            agent = self._agent(key)
            if agent.backlog is None and not agent.waiting:
                agent.adopted = head
                self._mark_unread(agent, due_ms)

    def close(self) -> None:
        """Start nothing more."""
        self.reader.closed = True
        self.reader.resume()
        self._idle_groups.clear()
        self._busy_groups.clear()
        if self._timer is not None:
            self._timer.cancel()

    # -- from the reader to an agent's queue -------------------------------------------------------------------

    async def prepare(self) -> None:
        """See ``Sink``. Blocked jobs and backlogs come first, or later jobs in the type's queue would overtake them."""
        for agent in list(self._agents.values()):
            if not self._owner.is_home(agent.key):
                self._waiting.difference_update(one.key for one in agent.waiting)
                agent.waiting, agent.backlog = [], None
                self._requeue(agent)
        if self._backlogs is not None:
            await self._owner.release_blocked(self.agent_type)
            async for key, due_ms in self._backlogs.heads(self.agent_type):
                if self._owner.is_home(key):
                    self.adopt_backlog(key, due_ms, (await self._backlogs.read(key, START)).messages)

    def is_leader(self) -> bool:
        """See ``Sink``."""
        return self._backlogs is not None and self._owner.is_leader(self.agent_type)

    def is_full(self) -> bool:
        """See ``Sink``."""
        return len(self._waiting) >= MAX_WAITING or self._unspilled >= MAX_UNSPILLED

    def offer(self, message: DurableMessage, *, is_scanned: bool = False) -> None:
        """See ``Sink``. ``release`` must follow."""
        key, due_ms, now_ms = message.key, message.due_ms, self._now_ms()
        if key in self._in_flight or key in self._waiting or due_ms > now_ms + RETAIN_MS:
            return
        known = self._headers.get(key)
        if (known is not None and known.due_ms <= due_ms) or not self._owner.is_ours(message):
            return
        is_full = len(self._headers) >= MAX_UPCOMING if due_ms > now_ms else not is_scanned and self.is_full()
        if is_full:
            self.reader.rewind(due_ms)
        if not is_full or due_ms <= now_ms:  # ``release`` looks up the agent of one that is due
            self._headers[key] = message.header()
            heappush(self._upcoming, (due_ms, message.created_us, key))

    def release(self) -> None:
        """Move the messages that are due to their agents' queues, and set the timer for the next."""
        reader, upcoming, now_ms = self.reader, self._upcoming, self._now_ms()
        if reader.complete_ms < now_ms:
            reader.scan()
        while upcoming and upcoming[0][0] <= now_ms and (upcoming[0][0] <= reader.complete_ms or reader.is_lagging):
            due_ms, _, key = heappop(upcoming)
            message = self._headers.get(key)
            if message is None or message.due_ms != due_ms:
                continue
            del self._headers[key]
            if due_ms <= reader.complete_ms:
                self._enqueue(self._agent(message.agent), message)
            else:  # the reader will get to it
                self._look_up(message.agent)
        self._ramp_up()
        next_ms = min(upcoming[0][0] if upcoming else reader.complete_ms + 1, reader.complete_ms + 1)
        if next_ms > now_ms and not reader.closed and (self._timer is None or next_ms < self._timer_ms):
            if self._timer is not None:
                self._timer.cancel()
            # The caller's context would hold its attempt in memory for as long as the timer is in the loop.
            delay_s = (next_ms - now_ms) / 1_000
            self._timer = asyncio.get_running_loop().call_later(delay_s, self._on_timer, context=Context())
            self._timer_ms = next_ms

    def _on_timer(self) -> None:
        self._timer = None
        self.release()

    def _look_up(self, key: AgentKey) -> None:
        """The reader is far behind. Reading one agent's own records lets its job start all the same, and in order."""
        agent, group = self._agents.get(key), self._groups.get(self._owner.group_of(key))
        if (agent is not None and agent.backlog is not None) or (group is not None and len(group.ready) >= MAX_LOOKUPS):
            return
        if key in self._lookups:
            self._lookups[key] = True
        elif not self.storage.is_legacy and len(self._lookups) < MAX_LOOKUPS:
            self._lookups[key] = True
            self._tasks.spawn(self._read_agent(self.storage, key), self._tasks.context)

    async def _read_agent(self, records: MessageStore, key: AgentKey) -> None:
        try:
            while self._lookups[key]:
                self._lookups[key], found = False, list[DurableMessage]()
                async for page in records.with_prefix(MESSAGE.of(key)):
                    found += page
                    if len(found) > MAX_LOOKUP_RECORDS:
                        return
                for message in sorted(found, key=lambda one: (one.due_ms, one.created_us)):
                    if message.is_pending and message.due_ms <= self._now_ms() and self._owner.is_ours(message):
                        self._enqueue(self._agent(key), message)
                self._ramp_up()
        except StoreError:
            return
        finally:
            del self._lookups[key]

    def _agent(self, key: AgentKey) -> _Agent:
        """``_requeue`` must follow, which removes it again if it has nothing."""
        agent = self._agents.get(key)
        if agent is None:
            name = self._owner.group_of(key)
            group = self._groups.get(name) or self._groups.setdefault(name, _Group(name))
            group.agents += 1
            agent = self._agents[key] = _Agent(key, group)
        return agent

    def _enqueue(self, agent: _Agent, message: DurableMessage, *, may_spill: bool = True) -> None:
        key = message.key
        if key in self._waiting or key in self._in_flight:
            pass
        elif may_spill and self._spills(agent, message):
            self._mark_unread(agent, message.due_ms, message)
        else:
            # Retries, reminders and events don't wait for a whole backlog.
            rank_ms = (
                message.due_ms if agent.backlog is None or not may_spill else min(message.due_ms, agent.backlog[0])
            )
            heappush(agent.waiting, _Waiting(rank_ms, message.created_us, key, _weight_of(message)))
            self._waiting.add(key)
        self._requeue(agent)

    # -- backlogs ----------------------------------------------------------------------------------------------

    def _spills(self, agent: _Agent, message: DurableMessage) -> bool:
        if agent.backlog is None and len(agent.waiting) < MAX_WAITING_PER_AGENT:
            return False
        is_new_job = message.kind is Kind.JOB and message.state == "queued" and not message.starts
        is_behind = agent.backlog is None or message.due_ms >= agent.backlog[0]
        return is_new_job and is_behind and self._backlogs is not None and self._owner.may_use_backlogs(self.agent_type)

    def _added_to_backlog(self, agent: _Agent, job: DurableMessage) -> None:
        if self._spills(agent, job) or job.due_ms > self.reader.complete_ms:
            self._mark_unread(agent, job.due_ms)
        else:
            self._enqueue(agent, job, may_spill=False)
            self._ramp_up()

    def _mark_unread(self, agent: _Agent, due_ms: int, unspilled: DurableMessage | None = None) -> None:
        """The backlog has a job with this due time, or gets it."""
        agent.backlog = min(agent.backlog or (due_ms, ""), (due_ms, ""))
        agent.added_ms = min(agent.added_ms or due_ms, due_ms)
        if unspilled is not None:
            self._unspilled += 1
            self._synchronize(agent).append(unspilled)
        elif self._needs_refill(agent):
            self._synchronize(agent)

    def _needs_refill(self, agent: _Agent) -> bool:
        return agent.backlog is not None and len(agent.waiting) <= MAX_WAITING_PER_AGENT // 4

    def _synchronize(self, agent: _Agent) -> list[DurableMessage]:
        """One task per agent both writes and reads, so that a read sees all earlier spills."""
        if agent.unspilled is None:
            agent.unspilled = []
            if self._backlogs is not None:
                self._tasks.spawn(self._spill_and_refill(self._backlogs, agent, agent.unspilled), self._tasks.context)
        return agent.unspilled

    async def _spill_and_refill(self, backlogs: Backlogs, agent: _Agent, unspilled: list[DurableMessage]) -> None:
        while not self.reader.closed and (unspilled or self._needs_refill(agent)):
            try:
                agent.added_ms, count = None, len(unspilled)
                if count:
                    await backlogs.add(agent.key, list({job.key: job for job in unspilled}.values()))
                    del unspilled[:count]
                    self._unspilled -= count
                    self.reader.resume()
                if self._needs_refill(agent) and not await self._refill(backlogs, agent):
                    await asyncio.sleep(BURST_S if not self.reader.is_lagging else RETRY_S)
            except StoreError:
                await asyncio.sleep(RETRY_S)
            if unspilled:
                self._mark_unread(agent, min(job.due_ms for job in unspilled))
        agent.unspilled = None
        self._requeue(agent)

    async def _refill(self, backlogs: Backlogs, agent: _Agent) -> bool:
        """Returns False if it has to wait for the reader, which may yet find earlier jobs of the agent."""
        page = await backlogs.read(agent.key, agent.backlog or (0, ""))
        if not self._owner.is_home(agent.key):
            agent.backlog = None
            return True
        ready = [job for job in page.messages if job.due_ms <= self.reader.complete_ms]
        unread_ms = [agent.added_ms, *(job.due_ms for job in page.messages[len(ready) :][:1])]
        agent.backlog = min(filter(None, [page.end, *((ms, "") for ms in unread_ms if ms is not None)]), default=None)
        adopted = [job for job in agent.adopted if job.due_ms <= self.reader.complete_ms]
        agent.adopted = agent.adopted[len(adopted) :]
        if agent.adopted:
            self._mark_unread(agent, agent.adopted[0].due_ms)
        for job in (*adopted, *ready):
            self._enqueue(agent, job, may_spill=False)
        self._ramp_up()
        return len(ready) == len(page.messages) and not agent.adopted

    # -- starting ----------------------------------------------------------------------------------------------

    def _requeue(self, agent: _Agent) -> None:
        """Put an agent and its group where their state requires. Those that are in a rotation keep their place."""
        group = agent.group
        if agent.waiting and agent.weight < MAX_IN_FLIGHT_PER_AGENT and not self.reader.closed:
            group.ready[agent] = None
        else:
            group.ready.pop(agent, None)
        busy, idle = self._busy_groups, self._idle_groups
        rotation, other = (busy, idle) if group.weight else (idle, busy)
        other.pop(group, None)
        if group.ready:
            rotation[group] = None
        else:
            rotation.pop(group, None)
        if self._needs_refill(agent):
            self._synchronize(agent)
        is_unused = not (agent.waiting or agent.in_flight) and agent.backlog is None and agent.unspilled is None
        if is_unused and self._agents.get(agent.key) is agent:
            del self._agents[agent.key]
            group.agents -= 1
            if not group.agents:
                del self._groups[group.name]

    def _next_rotation(self) -> OrderedDict[_Group, None] | None:
        if self._idle_groups and self._weight < MAX_IN_FLIGHT:
            return self._idle_groups
        return self._busy_groups if self._busy_groups and self._weight < MAX_IN_FLIGHT // 2 else None

    def _start_next(self) -> asyncio.Task[None] | None:
        """Start the first message of the agent whose turn it is, if there is capacity."""
        while (rotation := self._next_rotation()) is not None:
            agent = rotation.popitem(last=False)[0].ready.popitem(last=False)[0]
            _, _, key, weight = heappop(agent.waiting)
            if key in self._waiting:
                self._waiting.remove(key)
                if len(self._waiting) == MAX_WAITING * 9 // 10:
                    self.reader.resume()
                return self._start(agent, key, weight, None)
            self._requeue(agent)
        self.reader.resume()
        return None

    def _ramp_up(self) -> None:
        if not self._is_ramping_up and self._next_rotation() is not None:
            self._is_ramping_up = True
            self._tasks.spawn(self._start_in_bursts(), self._tasks.context)

    async def _start_in_bursts(self) -> None:
        """Slow handlers don't delay the next burst for long. A slow store does, since calls share it."""
        try:
            while len(burst := [task for _ in range(BURST) if (task := self._start_next()) is not None]) == BURST:
                for _ in range(MAX_PAUSES):
                    _, running = await asyncio.wait(burst, timeout=BURST_S)
                    if not running or self._owner.awaiting_store() < BURST:
                        break
        finally:
            self._is_ramping_up = False

    def _start(
        self, agent: _Agent, key: str, weight: int, message: DurableMessage | None, storage: MessageStore | None = None
    ) -> asyncio.Task[None]:
        self._in_flight[key] = False
        agent.reading += message is None
        self._account(agent, 1, weight)
        return self._tasks.spawn(self._run(agent, key, weight, message, storage or self.storage), self._tasks.context)

    def _account(self, agent: _Agent, count: int, weight: int) -> None:
        agent.in_flight += count
        agent.weight += weight
        agent.group.weight += weight
        self._weight += weight
        self._requeue(agent)

    async def _run(
        self, agent: _Agent, key: str, weight: int, message: DurableMessage | None, storage: MessageStore
    ) -> None:
        try:
            if message is None:
                with suppress(StoreError):  # ``deliver`` retries
                    message = await storage.get(key)
                agent.reading -= 1
            message = await self._owner.deliver(storage, key, message)
            while self._in_flight[key]:
                self._in_flight[key] = False
                message = await self._owner.deliver(self.storage, key, None)
        finally:
            del self._in_flight[key]
            self._account(agent, -1, -weight)
        self._start_next()
        self._ramp_up()
        if message is not None and message.is_pending:
            self.changed(key, message)


def _weight_of(message: DurableMessage) -> int:
    return min(1 + message.size_bytes // WEIGHT_BYTES, MAX_IN_FLIGHT_PER_AGENT)
