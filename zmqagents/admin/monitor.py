"""Looks at all processes of a cluster again and again, and tells what happens in between."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Sequence
from itertools import zip_longest

from autogen_core.exceptions import UndeliverableException
from msgspec import Struct, ValidationError, field

from zmqagents.errors import CallTimeoutError, DeliveryError
from zmqagents.runtime.peer_info import PeerInfo
from zmqagents.runtime.runtime import ZmqAgentRuntime
from zmqagents.runtime.telemetry.stats import Row, Run, Stats, quantile_s

ANSWER_S = 1.0  # for a process whose event loop turns
REMEMBERED_S = 60.0
MAX_CALLS = 50
CALLERS_SEE = {"AgentNotFound", "BackpressureError", "CallTimeoutError", "PeerLost", "UndeliverableException"}
"""Calls may end so before a handler begins."""
NO_FIGURES = (DeliveryError, UndeliverableException, LookupError, ValidationError)
"""What asking a process for its figures may raise: it has gone, does not answer, or tells none or other ones."""


class Traffic(Struct):
    """Messages that have ended, since the processes began, and lately."""

    handled: int = 0
    """By agents; for an agent type, also calls that have reached none."""
    failed: int = 0
    """How many of those ended with an exception."""
    per_s: float = 0.0
    """Since the last look, as all that follows."""
    failed_per_s: float = 0.0
    median_s: float = 0.0
    most_s: float = 0.0
    """Within which 99 % ended."""
    running: int = 0
    waiting: int = 0


class ProcessLook(Struct):
    """One process."""

    process: str
    node: str
    state: str
    """As in ``PeerInfo``; ``"blocked"`` if it does not answer, and then the rest is as it was, without rates."""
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


class CallLook(Struct):
    """One handler, and where it ran."""

    process: str
    run: Run


class Look(Struct):
    """The cluster at one moment."""

    processes: list[ProcessLook]
    types: list[TypeLook]
    """The busiest first."""
    calls: list[CallLook]
    """The failed and the slowest ones of the last minute by turns, each the slowest first."""


class _Seen(Struct):
    """A process as it has last told of itself, and how it was before."""

    now: Stats
    before: Stats | None = None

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
        )

    async def _ask(self, peer: PeerInfo) -> str:
        """Learn the process's figures. Returns its state."""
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
        self._seen[peer.node_id] = _Seen(now, None if before is None else before.now)
        if now.runs is not None:
            self._failed.extend(CallLook(now.process, run) for run in now.runs.ended if run.error)
            self._slow.extend(CallLook(now.process, run) for run in now.runs.ended if not run.error and _is_slow(run))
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
            _traffic([(now.handled, before.handled if before else [], seen.seconds)], _waiting(now, None)),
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
            rows = [
                (_to(seen.now.handled, name), _to(seen.before.handled if seen.before else [], name), seen.seconds)
                for seen in self._seen.values()
            ]
            waiting = sum(_waiting(seen.now, name) for seen in self._seen.values())
            having = [seen.now.agents[name] for seen in self._seen.values() if name in seen.now.agents]
            traffic = _traffic(rows, waiting)
            self._add_unhandled(traffic, name)
            found.append(TypeLook(name, traffic, sum(having), len(having)))
        return sorted(found, key=lambda one: (-one.traffic.per_s, -one.traffic.handled, one.type))

    def _add_unhandled(self, traffic: Traffic, name: str) -> None:
        count = _unhandled((seen.now for seen in self._seen.values()), name)
        traffic.handled += count
        traffic.failed += count
        twice = [(seen.now, seen.before) for seen in self._seen.values() if seen.before is not None and seen.seconds]
        if twice:
            lately = _unhandled((now for now, _ in twice), name) - _unhandled((before for _, before in twice), name)
            per_s = round(max(lately, 0) / max(seen.seconds for seen in self._seen.values()), 1)
            traffic.per_s = round(traffic.per_s + per_s, 1)
            traffic.failed_per_s = round(traffic.failed_per_s + per_s, 1)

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
                (call for call in calls if latest_ms - call.run.began_ms < REMEMBERED_S * 1_000 or not call.run.number),
                key=lambda call: -call.run.taken_s,
            )
            for calls in (self._failed, [*running, *self._slow])
        )
        turns = zip_longest(failed, slow)  # a screen with few lines shows both
        return [call for turn in turns for call in turn if call is not None][:MAX_CALLS]


def _is_slow(run: Run) -> bool:
    return run.taken_s >= 0.05


def _unhandled(told: Iterable[Stats], name: str) -> int:
    """How many calls to the type have failed for their callers, but in no handler.

    A handler may fail with the same exception, which then reaches its caller; and a call that times out cancels its.
    """
    called: Counter[str] = Counter()
    handled: Counter[str] = Counter()
    for figures in told:
        for row in _to(figures.called, name):
            if row.error in CALLERS_SEE:
                called[row.error] += row.count
        for row in _to(figures.handled, name):
            if row.kind == "call":
                handled["CallTimeoutError" if row.error == "CancelledError" else row.error] += row.count
    return sum((called - handled).values())


def _to(rows: Iterable[Row], name: str) -> list[Row]:
    return [row for row in rows if row.to == name]


def _waiting(figures: Stats, name: str | None) -> int:
    return sum(waiting.count for waiting in figures.waiting if name is None or waiting.to == name)


def _traffic(rows: Sequence[tuple[list[Row], list[Row], float]], waiting: int) -> Traffic:
    """What the rows of several processes say, each with those of the look before and the seconds in between."""
    traffic = Traffic(waiting=waiting)
    lately: dict[int, int] = defaultdict(int)
    for now, before, seconds in rows:
        handled, failed = _count(now), _count(row for row in now if row.error)
        traffic.handled += handled
        traffic.failed += failed
        traffic.running += sum(row.running for row in now)
        if seconds:
            traffic.per_s += (handled - _count(before)) / seconds
            traffic.failed_per_s += (failed - _count(row for row in before if row.error)) / seconds
        for place, count in enumerate(_buckets(now)):
            lately[place] += count
        for place, count in enumerate(_buckets(before)):
            lately[place] -= count
    buckets = [lately[place] for place in range(len(lately))]
    traffic.median_s, traffic.most_s = quantile_s(buckets, 0.5), quantile_s(buckets, 0.99)
    traffic.per_s, traffic.failed_per_s = round(traffic.per_s, 1), round(traffic.failed_per_s, 1)
    return traffic


def _count(rows: Iterable[Row]) -> int:
    return sum(row.count for row in rows)


def _buckets(rows: Iterable[Row]) -> list[int]:
    return [sum(counts) for counts in zip_longest(*(row.buckets for row in rows), fillvalue=0)]
