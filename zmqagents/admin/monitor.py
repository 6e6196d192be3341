"""Polls the statistics of a cluster's processes, and derives rates and percentiles from the samples."""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Iterable
from itertools import zip_longest

from autogen_core.exceptions import UndeliverableException
from msgspec import Struct, ValidationError, field

from zmqagents.errors import CallTimeoutError, DeliveryError
from zmqagents.runtime.peer_info import PeerInfo
from zmqagents.runtime.runtime import ZmqAgentRuntime
from zmqagents.runtime.telemetry.histogram import merged, percentile_s
from zmqagents.runtime.telemetry.stats import CANCELLED, Row, Run, Stats

ANSWER_S = 1.0  # for a process whose event loop turns
REMEMBERED_S = 60.0
WINDOW_S = 30.0  # of percentiles: in a single second, few slow handlers end
MAX_CALLS = 50
CALLERS_SEE = {"AgentNotFound", "BackpressureError", "CallTimeoutError", "PeerLost", "UndeliverableException"}
"""Calls may end so before a handler begins."""
NO_FIGURES = (DeliveryError, UndeliverableException, LookupError, ValidationError)
"""What a poll may raise: the process has left, does not respond, or has no statistics that we can read."""


class Traffic(Struct):
    """Messages that have ended, since the processes began, and lately."""

    handled: int = 0
    """By agents; for an agent type, also calls that have reached none."""
    failed: int = 0
    """How many of those raised an exception or timed out. A cancellation is not a failure."""
    per_s: float = 0.0
    """Since the previous sample."""
    failed_per_s: float = 0.0
    median_s: float = 0.0
    most_s: float = 0.0
    """The 99th percentile. Like the median, it covers up to ``WINDOW_S`` and excludes cancelled messages."""
    running: int = 0
    waiting: int = 0
    """For delivery, or for a concurrency limit."""
    cancelled: int = 0


class ProcessLook(Struct):
    """One process."""

    process: str
    node: str
    state: str
    """As in ``PeerInfo``; ``"blocked"`` if it does not respond, and then the rest is as it was, without rates."""
    traffic: Traffic
    agents: dict[str, int] = field(default_factory=dict)
    cpu: float = 0.0
    """The part of a core that it takes."""
    memory_bytes: int = 0
    lag_s: float = 0.0


class TypeLook(Struct):
    """One agent type, in all processes."""

    type: str
    traffic: Traffic
    agents: int = 0
    processes: int = 0
    failure_ratio: float = 0.0
    """Of the messages that ended within ``WINDOW_S``."""


class CallLook(Struct):
    """One handler, and where it ran."""

    process: str
    run: Run


class QueueLook(Struct):
    """The concurrency queue and the job queue of one agent type, in all processes; see ``Queue`` and ``Backlog``."""

    type: str
    depth: int
    running: int
    limit: int
    """0 if a host has no limit."""
    oldest_s: float
    median_wait_s: float
    p99_wait_s: float
    refused: int
    jobs: int
    oldest_job_s: float


class Look(Struct):
    """The cluster at one moment."""

    processes: list[ProcessLook]
    types: list[TypeLook]
    """The busiest first."""
    calls: list[CallLook]
    """The failed and the slowest ones of the last minute by turns, each the slowest first."""
    queues: list[QueueLook] = field(default_factory=list)
    """The longest first."""


class _Seen(Struct):
    """The latest samples of a process."""

    now: Stats
    before: Stats | None = None
    window: list[Stats] = field(default_factory=list)
    """The earlier samples of the last ``WINDOW_S``, oldest first."""

    def followed_by(self, now: Stats) -> _Seen:
        window = [sample for sample in self.window if now.now_ms - sample.now_ms <= WINDOW_S * 1_000]
        return _Seen(now, self.now, [*window, self.now])

    def latencies(self, name: str | None) -> Counter[int]:
        return self._in_window(lambda stats: merged(row for row in _to(stats.handled, name) if row.error != CANCELLED))

    def waits(self, name: str) -> Counter[int]:
        return self._in_window(lambda stats: merged(queue for queue in stats.queues if queue.to == name))

    def _in_window(self, histogram: Callable[[Stats], Counter[int]]) -> Counter[int]:
        return histogram(self.now) - histogram(self.window[0]) if self.window else histogram(self.now)

    @property
    def seconds(self) -> float:
        return 0.0 if self.before is None else (self.now.now_ms - self.before.now_ms) / 1_000


class ClusterWatch:
    """The processes that ``runtime`` knows, without itself and other guests."""

    def __init__(self, runtime: ZmqAgentRuntime) -> None:
        self._runtime = runtime
        self._seen: dict[str, _Seen] = {}
        """By node id."""
        self._failed: deque[CallLook] = deque(maxlen=10 * MAX_CALLS)
        self._slow: deque[CallLook] = deque(maxlen=10 * MAX_CALLS)

    async def look(self) -> Look:
        """Ask all processes at once."""
        peers = [peer for peer in self._runtime.peers() if not peer.guest]
        states = await asyncio.gather(*map(self._ask, peers))
        self._seen = {peer.node_id: seen for peer in peers if (seen := self._seen.get(peer.node_id)) is not None}
        return Look(
            [self._process(peer, state) for peer, state in zip(peers, states, strict=True)],
            self._types(),
            self._slowest(),
            self._queues(),
        )

    async def _ask(self, peer: PeerInfo) -> str:
        """Poll the process. Returns its state."""
        before = self._seen.get(peer.node_id)
        last = 0 if before is None or before.now.runs is None else before.now.runs.last
        try:
            now = await self._runtime.figures(peer, runs_behind=last, timeout_s=ANSWER_S)
        except CallTimeoutError:
            if before is not None:
                before.before = before.now  # it has done nothing since, as far as anybody knows
            return "blocked"
        except NO_FIGURES:
            return peer.state
        self._seen[peer.node_id] = _Seen(now) if before is None else before.followed_by(now)
        if now.runs is not None:
            for run in now.runs.ended:
                if _is_failure(run.error):
                    self._failed.append(CallLook(now.process, run))
                elif _is_slow(run):
                    self._slow.append(CallLook(now.process, run))
        return "up" if peer.state == "known" else peer.state

    def _process(self, peer: PeerInfo, state: str) -> ProcessLook:
        seen = self._seen.get(peer.node_id)
        if seen is None:
            return ProcessLook(peer.instance_id, peer.node_id, state, Traffic())
        now, before = seen.now, seen.before
        cpu = 0.0 if before is None or not seen.seconds else (now.cpu_s - before.cpu_s) / seen.seconds
        return ProcessLook(
            peer.instance_id,
            peer.node_id,
            state,
            _traffic([seen], None),
            now.agents,
            round(cpu, 3),
            now.memory_bytes,
            now.lag.longest_s,
        )

    def _types(self) -> list[TypeLook]:
        names = {row.to for seen in self._seen.values() for row in seen.now.handled}
        names.update(name for seen in self._seen.values() for name in seen.now.agents)
        names.update(row.to for seen in self._seen.values() for row in seen.now.called if row.error in CALLERS_SEE)
        names.update(one.to for seen in self._seen.values() for one in seen.now.waiting if one.to)
        found = []
        for name in names:
            having = [seen.now.agents[name] for seen in self._seen.values() if name in seen.now.agents]
            traffic = _traffic(self._seen.values(), name)
            self._add_unhandled(traffic, name)
            found.append(TypeLook(name, traffic, sum(having), len(having), self._failure_ratio(name)))
        return sorted(found, key=lambda one: (-one.traffic.per_s, -one.traffic.handled, one.type))

    def _add_unhandled(self, traffic: Traffic, name: str) -> None:
        failed, cancelled = _caller_failures((seen.now for seen in self._seen.values()), name)
        traffic.handled += failed - cancelled
        traffic.failed += failed
        traffic.cancelled -= cancelled
        twice = [(seen.now, seen.before) for seen in self._seen.values() if seen.before is not None and seen.seconds]
        if twice:
            failed, cancelled = _caller_failures((now for now, _ in twice), name)
            failed_before, cancelled_before = _caller_failures((before for _, before in twice), name)
            failed, cancelled = failed - failed_before, cancelled - cancelled_before
            seconds = max(seen.seconds for seen in self._seen.values())
            traffic.failed_per_s = round(traffic.failed_per_s + max(failed, 0) / seconds, 1)
            traffic.per_s = max(round(traffic.per_s + max(failed - cancelled, 0) / seconds, 1), traffic.failed_per_s)

    def _failure_ratio(self, name: str) -> float:
        def totals(samples: list[Stats]) -> tuple[int, int]:
            rows = [row for stats in samples for row in _to(stats.handled, name)]
            failed, cancelled = _caller_failures(samples, name)
            return _failures(rows) + failed, _count(rows) + failed - cancelled

        failed, ended = totals([seen.now for seen in self._seen.values()])
        failed_before, ended_before = totals([seen.window[0] for seen in self._seen.values() if seen.window])
        failed, ended = max(failed - failed_before, 0), ended - ended_before
        return failed / max(ended, failed, 1)

    def _queues(self) -> list[QueueLook]:
        names = {queue.to for seen in self._seen.values() for queue in seen.now.queues}
        names.update(jobs.to for seen in self._seen.values() for jobs in seen.now.backlogs if jobs.depth)
        return sorted(map(self._queue, names), key=lambda one: (-one.depth - one.jobs, one.type))

    def _queue(self, name: str) -> QueueLook:
        processes = self._seen.values()
        queues = [queue for seen in processes for queue in seen.now.queues if queue.to == name]
        backlogs = [jobs for seen in processes for jobs in seen.now.backlogs if jobs.to == name]
        waits = sum((seen.waits(name) for seen in processes), Counter[int]())
        return QueueLook(
            name,
            depth=sum(queue.depth for queue in queues),
            running=sum(queue.running for queue in queues),
            limit=sum(queue.limit for queue in queues) if all(queue.limit for queue in queues) else 0,
            oldest_s=max((queue.oldest_s for queue in queues), default=0.0),
            median_wait_s=percentile_s(waits, 50),
            p99_wait_s=percentile_s(waits, 99),
            refused=sum(queue.refused for queue in queues),
            jobs=max((jobs.depth for jobs in backlogs), default=0),  # every host reports the same stored queue
            oldest_job_s=max((jobs.oldest_s for jobs in backlogs), default=0.0),
        )

    def _slowest(self) -> list[CallLook]:
        running = [
            CallLook(seen.now.process, run)
            for seen in self._seen.values()
            for run in (seen.now.runs.running if seen.now.runs else ())
            if _is_slow(run)
        ]
        latest_ms = max((seen.now.now_ms for seen in self._seen.values()), default=0)
        failed, slow = (
            sorted(
                (call for call in calls if _is_recent(call.run, latest_ms)),
                key=lambda call: -call.run.taken_s,
            )
            for calls in (self._failed, [*running, *self._slow])
        )
        turns = zip_longest(failed, slow)  # a screen with few lines shows both
        return [call for turn in turns for call in turn if call is not None][:MAX_CALLS]


def _is_slow(run: Run) -> bool:
    return run.taken_s >= 0.05


def _is_recent(run: Run, now_ms: int) -> bool:
    return not run.number or (now_ms - run.began_ms) / 1_000 - run.taken_s < REMEMBERED_S


def _is_failure(error: str) -> bool:
    return error.partition(":")[0] not in ("", CANCELLED)


def _caller_failures(samples: Iterable[Stats], name: str) -> tuple[int, int]:
    """How many calls to the type failed only for their callers, and how many of those count as cancelled handlers.

    A handler may raise the same exception that its caller sees. Release 0.1.0 counts a timeout as a cancellation.
    """
    called: Counter[str] = Counter()
    handled: Counter[str] = Counter()
    for stats in samples:
        for row in _to(stats.called, name):
            if row.error in CALLERS_SEE:
                called[row.error] += row.count
        for row in _to(stats.handled, name):
            if row.kind == "call":
                handled[row.error] += row.count
    failed = called - handled
    return failed.total(), min(failed["CallTimeoutError"], handled[CANCELLED])


def _to(rows: Iterable[Row], name: str | None) -> list[Row]:
    return [row for row in rows if name in (None, row.to)]


def _traffic(processes: Iterable[_Seen], name: str | None) -> Traffic:
    """The traffic of these processes to one agent type, or to all."""
    traffic = Traffic()
    latencies: Counter[int] = Counter()
    for seen in processes:
        rows = _to(seen.now.handled, name)
        traffic.handled += _count(rows)
        traffic.failed += _failures(rows)
        traffic.cancelled += _count(row for row in rows if row.error == CANCELLED)
        traffic.running += sum(row.running for row in rows)
        traffic.waiting += sum(waiting.count for waiting in seen.now.waiting if name in (None, waiting.to))
        traffic.waiting += sum(queue.depth for queue in seen.now.queues if name in (None, queue.to))
        if seen.before is not None and seen.seconds:
            before = _to(seen.before.handled, name)
            traffic.per_s += (_count(rows) - _count(before)) / seen.seconds
            traffic.failed_per_s += (_failures(rows) - _failures(before)) / seen.seconds
        latencies += seen.latencies(name)
    traffic.median_s, traffic.most_s = percentile_s(latencies, 50), percentile_s(latencies, 99)
    traffic.per_s, traffic.failed_per_s = round(traffic.per_s, 1), round(traffic.failed_per_s, 1)
    return traffic


def _count(rows: Iterable[Row]) -> int:
    return sum(row.count for row in rows)


def _failures(rows: Iterable[Row]) -> int:
    return _count(row for row in rows if _is_failure(row.error))
