"""Polls the statistics of a cluster's processes, and derives rates and percentiles from the samples.

Percentiles and failure ratios cover up to the last 30 seconds that were watched. They exclude cancellations, and a
type's latency excludes time in its queue. Finished handlers are sampled at high rates, and a process reports up to 500
running ones.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Iterable
from itertools import zip_longest

from autogen_core.exceptions import UndeliverableException
from msgspec import Struct, ValidationError, field

from zmqagents.admin.hosts import AppVersionLag, app_version_lags, served_types, status_of
from zmqagents.errors import CallTimeoutError, DeliveryError
from zmqagents.runtime.api.client import ZmqAgentRuntime, internals_of
from zmqagents.runtime.api.monitoring import CANCELLED, AbsentHost, PeerInfo, Run, Stats, StatsRow, merged, percentile_s

POLL_TIMEOUT_S = 1.0  # ample for a process whose event loop is not blocked
RETAINED_S = 60.0
WINDOW_S = 30.0  # of percentiles: in a single second, few slow handlers end
MAX_CALLS = 50
CALLER_ERRORS = {"AgentNotFound", "BackpressureError", "CallTimeoutError", "PeerLost", "UndeliverableException"}
"""The errors with which a call can fail before its handler starts."""
POLL_ERRORS = (DeliveryError, UndeliverableException, LookupError, ValidationError)
"""What a poll may raise: the process has left, does not respond, or has no statistics that we can read."""


class TrafficSummary(Struct):
    """Messages that have ended, since the processes started, and recently."""

    handled: int = 0
    """The number of messages that agents have handled. For a type, it includes calls that reached no agent."""
    failed: int = 0
    """The number of handled messages that raised or timed out. A cancellation is not a failure."""
    per_s: float = 0.0
    """The rate of handled messages since the previous sample."""
    failed_per_s: float = 0.0
    median_s: float = 0.0
    p99_s: float = field(default=0.0, name="most_s")
    """The 99th percentile. Like the median, it covers up to ``WINDOW_S`` and excludes cancelled messages."""
    running: int = 0
    waiting: int = 0
    """The number of messages that wait for delivery or for a concurrency limit."""
    cancelled: int = 0


class ProcessSummary(Struct):
    """The state and statistics of one process."""

    process: str
    node: str
    state: str
    """A state of ``PeerInfo``, or ``"draining"``, ``"withdrawn"`` or ``"blocked"``.

    A blocked process does not respond, so the other fields keep their last values, without rates.
    """
    traffic: TrafficSummary
    agents: dict[str, int] = field(default_factory=dict)
    cpu: float = 0.0
    """The fraction of a core that it uses."""
    memory_bytes: int = 0
    lag_s: float = 0.0
    behind: list[AppVersionLag] = []
    store_reachable: bool = True
    split_from: list[str] = []


class TypeSummary(Struct):
    """One agent type, in all processes."""

    type: str
    traffic: TrafficSummary
    agents: int = 0
    processes: int = 0
    """The number of hosts, with or without an active agent, that are neither draining nor withdrawn."""
    failure_ratio: float = 0.0
    """The fraction of failures among the messages that ended within ``WINDOW_S``."""


class HandlerSummary(Struct):
    """One handler, and where it ran."""

    process: str
    run: Run


class QueueSummary(Struct):
    """The concurrency queue and the job queue of one agent type, in all processes; see ``Queue`` and ``Backlog``."""

    type: str
    depth: int
    running: int
    limit: int
    """The sum of the hosts' concurrency limits, or 0 if a host has no limit."""
    oldest_s: float
    median_wait_s: float
    p99_wait_s: float
    refused: int
    jobs: int
    oldest_job_s: float
    blocked: int = 0


class ClusterSummary(Struct):
    """The cluster at one moment."""

    processes: list[ProcessSummary]
    types: list[TypeSummary]
    """The agent types, busiest first."""
    calls: list[HandlerSummary]
    """The last minute's failed and slow handlers, alternating, each kind slowest first."""
    queues: list[QueueSummary] = field(default_factory=list)
    """The queues, longest first."""
    absent: list[AbsentHost] = field(default_factory=list)
    """The former hosts of what no process hosts now, the latest first."""


class _Samples(Struct):
    """The latest samples of a process."""

    now: Stats
    before: Stats | None = None
    window: list[Stats] = field(default_factory=list)
    """The earlier samples of the last ``WINDOW_S``, oldest first."""

    def followed_by(self, now: Stats) -> _Samples:
        window = [sample for sample in self.window if now.now_ms - sample.now_ms <= WINDOW_S * 1_000]
        return _Samples(now, self.now, [*window, self.now])

    def latencies(self, name: str | None) -> Counter[int]:
        return self._in_window(lambda stats: merged(row for row in _to(stats.handled, name) if row.error != CANCELLED))

    def waits(self, name: str) -> Counter[int]:
        return self._in_window(lambda stats: merged(queue for queue in stats.queues if queue.to == name))

    def _in_window(self, histogram: Callable[[Stats], Counter[int]]) -> Counter[int]:
        return histogram(self.now) - histogram(self.window[0]) if self.window else histogram(self.now)

    @property
    def seconds(self) -> float:
        return 0.0 if self.before is None else (self.now.now_ms - self.before.now_ms) / 1_000


class ClusterMonitor:
    """Polls the processes that ``runtime`` knows, except itself and other guests."""

    def __init__(self, runtime: ZmqAgentRuntime) -> None:
        self._runtime = runtime
        self._samples: dict[str, _Samples] = {}
        """The latest samples by node id."""
        self._failed: deque[HandlerSummary] = deque(maxlen=10 * MAX_CALLS)
        self._slow: deque[HandlerSummary] = deque(maxlen=10 * MAX_CALLS)

    async def poll(self) -> ClusterSummary:
        """Poll all processes concurrently."""
        peers = [peer for peer in self._runtime.peers() if not peer.guest]
        states = await asyncio.gather(*map(self._poll_process, peers))
        self._samples = {
            peer.node_id: samples for peer in peers if (samples := self._samples.get(peer.node_id)) is not None
        }
        lags = app_version_lags(peers)
        return ClusterSummary(
            [
                self._process(peer, status_of(peer, state), lags[peer.node_id])
                for peer, state in zip(peers, states, strict=True)
            ],
            self._types(peers),
            self._slowest(),
            self._queues(),
            await internals_of(self._runtime).absent_hosts(timeout_s=0),  # a newcomer has them by its next poll
        )

    async def _poll_process(self, peer: PeerInfo) -> str:
        """Poll the process. Returns its state."""
        before = self._samples.get(peer.node_id)
        last = 0 if before is None or before.now.runs is None else before.now.runs.last
        try:
            now = await self._runtime.stats(peer, runs_behind=last, timeout_s=POLL_TIMEOUT_S)
        except CallTimeoutError:
            if before is not None:
                before.before = before.now  # no known activity since
            return "blocked"
        except POLL_ERRORS:
            return peer.state
        if peer.draining:
            now.backlogs = []  # it no longer measures them
        self._samples[peer.node_id] = _Samples(now) if before is None else before.followed_by(now)
        if now.runs is not None:
            for run in now.runs.ended:
                if _is_failure(run.error):
                    self._failed.append(HandlerSummary(now.process, run))
                elif _is_slow(run):
                    self._slow.append(HandlerSummary(now.process, run))
        return "up" if peer.state == "known" else peer.state

    def _process(self, peer: PeerInfo, state: str, behind: list[AppVersionLag]) -> ProcessSummary:
        samples = self._samples.get(peer.node_id)
        if samples is None:
            return ProcessSummary(peer.instance_id, peer.node_id, state, TrafficSummary(), behind=behind)
        now, before = samples.now, samples.before
        cpu = 0.0 if before is None or not samples.seconds else (now.cpu_s - before.cpu_s) / samples.seconds
        return ProcessSummary(
            process=peer.instance_id,
            node=peer.node_id,
            state=state,
            traffic=_traffic([samples], None),
            agents=now.agents,
            cpu=round(cpu, 3),
            memory_bytes=now.memory_bytes,
            lag_s=now.lag.longest_s,
            behind=behind,
            store_reachable=now.store_reachable,
            split_from=now.split_from,
        )

    def _types(self, peers: list[PeerInfo]) -> list[TypeSummary]:
        hosts = Counter(name for peer in peers for name in served_types(peer))
        names = {*hosts, *(row.to for samples in self._samples.values() for row in samples.now.handled)}
        names.update(name for samples in self._samples.values() for name in samples.now.agents)
        names.update(
            row.to for samples in self._samples.values() for row in samples.now.called if row.error in CALLER_ERRORS
        )
        names.update(waiting.to for samples in self._samples.values() for waiting in samples.now.waiting if waiting.to)
        found = []
        for name in names:
            counts = [samples.now.agents[name] for samples in self._samples.values() if name in samples.now.agents]
            traffic = _traffic(self._samples.values(), name)
            self._add_unhandled(traffic, name)
            found.append(TypeSummary(name, traffic, sum(counts), hosts[name], self._failure_ratio(name)))
        return sorted(found, key=lambda summary: (-summary.traffic.per_s, -summary.traffic.handled, summary.type))

    def _add_unhandled(self, traffic: TrafficSummary, name: str) -> None:
        failed = _caller_failures((samples.now for samples in self._samples.values()), name)
        traffic.handled += failed
        traffic.failed += failed
        twice = [
            (samples.now, samples.before)
            for samples in self._samples.values()
            if samples.before is not None and samples.seconds
        ]
        if twice:
            failed = _caller_failures((now for now, _ in twice), name)
            failed_before = _caller_failures((before for _, before in twice), name)
            seconds = max(samples.seconds for samples in self._samples.values())
            per_s = max(failed - failed_before, 0) / seconds
            traffic.failed_per_s = round(traffic.failed_per_s + per_s, 1)
            traffic.per_s = max(round(traffic.per_s + per_s, 1), traffic.failed_per_s)

    def _failure_ratio(self, name: str) -> float:
        def totals(samples: list[Stats]) -> tuple[int, int]:
            rows = [row for stats in samples for row in _to(stats.handled, name)]
            failed = _caller_failures(samples, name)
            return _failures(rows) + failed, _count(rows) + failed

        failed, ended = totals([samples.now for samples in self._samples.values()])
        failed_before, ended_before = totals(
            [samples.window[0] for samples in self._samples.values() if samples.window]
        )
        failed, ended = max(failed - failed_before, 0), ended - ended_before
        return failed / max(ended, failed, 1)

    def _queues(self) -> list[QueueSummary]:
        names = {queue.to for samples in self._samples.values() for queue in samples.now.queues}
        names.update(
            jobs.to for samples in self._samples.values() for jobs in samples.now.backlogs if jobs.depth or jobs.blocked
        )
        return sorted(map(self._queue, names), key=lambda queue: (-queue.depth - queue.jobs, queue.type))

    def _queue(self, name: str) -> QueueSummary:
        processes = self._samples.values()
        queues = [queue for samples in processes for queue in samples.now.queues if queue.to == name]
        backlogs = [jobs for samples in processes for jobs in samples.now.backlogs if jobs.to == name]
        waits = sum((samples.waits(name) for samples in processes), Counter[int]())
        return QueueSummary(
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
            blocked=max((jobs.blocked for jobs in backlogs), default=0),
        )

    def _slowest(self) -> list[HandlerSummary]:
        running = [
            HandlerSummary(samples.now.process, run)
            for samples in self._samples.values()
            for run in (samples.now.runs.running if samples.now.runs else ())
            if _is_slow(run)
        ]
        latest_ms = max((samples.now.now_ms for samples in self._samples.values()), default=0)
        failed, slow = (
            sorted(
                (call for call in calls if _is_recent(call.run, latest_ms)),
                key=lambda call: -call.run.taken_s,
            )
            for calls in (self._failed, [*running, *self._slow])
        )
        pairs = zip_longest(failed, slow)  # a screen with few lines shows both
        return [call for pair in pairs for call in pair if call is not None][:MAX_CALLS]


def _is_slow(run: Run) -> bool:
    return run.taken_s >= 0.05


def _is_recent(run: Run, now_ms: int) -> bool:
    return not run.number or (now_ms - run.began_ms) / 1_000 - run.taken_s < RETAINED_S


def _is_failure(error: str) -> bool:
    return error.partition(":")[0] not in ("", CANCELLED)


def _caller_failures(samples: Iterable[Stats], name: str) -> int:
    """Count the calls to a type that failed only for their callers. A handler may raise what its caller sees."""
    called: Counter[str] = Counter()
    handled: Counter[str] = Counter()
    for stats in samples:
        for row in _to(stats.called, name):
            if row.error in CALLER_ERRORS:
                called[row.error] += row.count
        for row in _to(stats.handled, name):
            if row.kind == "call":
                handled[row.error] += row.count
    return (called - handled).total()


def _to(rows: Iterable[StatsRow], name: str | None) -> list[StatsRow]:
    return [row for row in rows if name in (None, row.to)]


def _traffic(processes: Iterable[_Samples], name: str | None) -> TrafficSummary:
    """Return the traffic of these processes to one agent type, or to all."""
    traffic = TrafficSummary()
    latencies: Counter[int] = Counter()
    for samples in processes:
        rows = _to(samples.now.handled, name)
        traffic.handled += _count(rows)
        traffic.failed += _failures(rows)
        traffic.cancelled += _count(row for row in rows if row.error == CANCELLED)
        traffic.running += sum(row.running for row in rows)
        traffic.waiting += sum(waiting.count for waiting in samples.now.waiting if name in (None, waiting.to))
        traffic.waiting += sum(queue.depth for queue in samples.now.queues if name in (None, queue.to))
        if samples.before is not None and samples.seconds:
            before = _to(samples.before.handled, name)
            traffic.per_s += (_count(rows) - _count(before)) / samples.seconds
            traffic.failed_per_s += (_failures(rows) - _failures(before)) / samples.seconds
        latencies += samples.latencies(name)
    traffic.median_s, traffic.p99_s = percentile_s(latencies, 50), percentile_s(latencies, 99)
    traffic.per_s, traffic.failed_per_s = round(traffic.per_s, 1), round(traffic.failed_per_s, 1)
    return traffic


def _count(rows: Iterable[StatsRow]) -> int:
    return sum(row.count for row in rows)


def _failures(rows: Iterable[StatsRow]) -> int:
    return _count(row for row in rows if _is_failure(row.error))
