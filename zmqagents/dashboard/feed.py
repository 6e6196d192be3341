"""Polls the statistics of all processes of a cluster, while the page has viewers.

All viewers share one poll each second, or every other second while no agent handles anything and no member changes:
then the polls are all that the processes do. Viewers get the raw statistics: the page computes rates from
what has changed since, so viewers don't disturb each other, and one that comes late sees the last minute.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import AsyncIterator

import msgspec
from msgspec import Struct

from zmqagents._tasks import create_task
from zmqagents.admin.hosts import AppVersionLag, app_version_lags, served_types, status_of
from zmqagents.admin.monitor import POLL_ERRORS
from zmqagents.runtime.api.client import ZmqAgentRuntime, internals_of
from zmqagents.runtime.api.monitoring import AbsentHost, PeerInfo, Stats

INTERVAL_S = 1.0
IDLE_INTERVAL_S = 2.0
MEMBERSHIP_CHECK_S = 0.2  # of the local membership table, which costs the cluster nothing
HISTORY = 60  # samples that a new viewer gets at once
LATE_S = 0.8  # a process that takes longer is shown as busy, and not polled again until it responds
POLL_TIMEOUT_S = 60.0  # a blocked process responds when it is unblocked


class ProcessSample(Struct, omit_defaults=True):
    """One process in one sample."""

    process: str
    node: str
    state: str
    path: str
    types: list[str] = []
    """The types for which the process accepts new agents, named as in its statistics."""
    withdrawn: list[str] = []
    behind: list[str] = []
    """The types in which it lags behind other hosts, each with what it lacks."""
    late_s: float = 0.0
    """How long the process's response is overdue, or 0 if it has responded."""
    stats: Stats | None = msgspec.field(default=None, name="figures")


class AbsentSample(Struct):
    """A former host of what no process hosts now."""

    process: str
    hosted: str
    until_ms: int
    fate: str


class ClusterSample(Struct):
    """The cluster at one moment."""

    cluster: str
    at_ms: float
    """Milliseconds since 1970, by the clock of the dashboard."""
    processes: list[ProcessSample]
    allows_actions: bool = False
    absent: list[AbsentSample] = []


class SampleFeed:
    """Samples the cluster in which ``runtime`` is a guest."""

    def __init__(self, runtime: ZmqAgentRuntime, cluster: str, *, allows_actions: bool = False) -> None:
        self._allows_actions = allows_actions
        self._runtime = runtime
        self._cluster = cluster
        self._viewers = 0
        self._polling: asyncio.Task[None] | None = None
        self._history: deque[tuple[int, bytes]] = deque(maxlen=HISTORY)
        self._updated = asyncio.Condition()
        self._pending: dict[str, tuple[float, asyncio.Task[Stats | None]]] = {}
        """The start time and the task of each pending poll, by node id."""
        self._last_run: dict[str, int] = {}
        self._closed = False

    async def close(self) -> None:
        """End the streams of all viewers."""
        async with self._updated:
            self._closed = True
            self._updated.notify_all()

    async def samples(self) -> AsyncIterator[bytes]:
        """Yield each sample as JSON for one viewer, starting with the last minute's. A slow viewer misses some."""
        self._viewers += 1
        if self._polling is None:
            self._polling = create_task(self._poll_forever())
        sent = 0
        try:
            while not self._closed:
                for number, sample in list(self._history):
                    if number > sent:
                        sent = number
                        yield sample
                async with self._updated:
                    while self._newest <= sent and not self._closed:
                        await self._updated.wait()
        finally:
            self._viewers -= 1
            if not self._viewers:
                self._stop_polling()

    @property
    def _newest(self) -> int:
        return self._history[-1][0] if self._history else 0

    def _stop_polling(self) -> None:
        """Cancel all polls and clear the history.

        This is synchronous: the server cancels the task of a viewer that leaves, so it would end at an ``await``.
        """
        if self._polling is not None:
            self._polling.cancel()
            self._polling = None
        for _, task in self._pending.values():
            task.cancel()
        self._pending.clear()
        self._history.clear()

    async def _poll_forever(self) -> None:
        while True:
            started_s = asyncio.get_running_loop().time()
            sample = await self._poll()
            self._history.append((self._newest + 1, msgspec.json.encode(sample)))
            async with self._updated:
                self._updated.notify_all()
            await self._until_due(sample, started_s)

    async def _until_due(self, sample: ClusterSample, started_s: float) -> None:
        """Wait until the next sample is due."""
        loop = asyncio.get_running_loop()
        pause_s = IDLE_INTERVAL_S if _is_idle(sample) else INTERVAL_S
        await asyncio.sleep(max(0.0, started_s + min(pause_s, INTERVAL_S) - loop.time()))
        states = {(process.node, process.state) for process in sample.processes}
        while loop.time() < started_s + pause_s:
            if states != {(peer.node_id, status_of(peer, peer.state)) for peer in self._others()}:
                return
            await asyncio.sleep(MEMBERSHIP_CHECK_S)

    def _others(self) -> list[PeerInfo]:
        return [peer for peer in self._runtime.peers() if not peer.guest]

    async def _poll(self) -> ClusterSample:
        now_s = asyncio.get_running_loop().time()
        peers = sorted(self._others(), key=lambda peer: peer.instance_id)
        for peer in peers:
            if peer.node_id not in self._pending:
                self._pending[peer.node_id] = now_s, create_task(self._stats_of(peer))
        if self._pending:
            await asyncio.wait([task for _, task in self._pending.values()], timeout=LATE_S)
        lags = app_version_lags(peers)
        processes = [self._sample_of(peer, lags[peer.node_id]) for peer in peers]
        for node_id in self._pending.keys() - {peer.node_id for peer in peers}:  # it has gone
            self._pending.pop(node_id)[1].cancel()
        absent = await internals_of(self._runtime).absent_hosts(timeout_s=0)  # a newcomer has them by its next poll
        return ClusterSample(
            self._cluster, time.time() * 1_000, processes, self._allows_actions, [*map(_absent_sample, absent)]
        )

    def _sample_of(self, peer: PeerInfo, lags: list[AppVersionLag]) -> ProcessSample:
        process = ProcessSample(peer.instance_id, peer.node_id, status_of(peer, peer.state), peer.path)
        process.types, process.withdrawn = sorted(served_types(peer)), list(peer.withdrawn)
        process.behind = list(map(str, lags))
        since_s, task = self._pending[peer.node_id]
        if task.done():
            del self._pending[peer.node_id]
            process.stats = task.result()
        else:
            process.late_s = asyncio.get_running_loop().time() - since_s
        return process

    async def _stats_of(self, peer: PeerInfo) -> Stats | None:
        """Return a process's statistics, or None if it has just left, or its language can't report them."""
        stats = None
        with contextlib.suppress(*POLL_ERRORS):
            stats = await self._runtime.stats(
                peer, runs_behind=self._last_run.get(peer.node_id, 0), timeout_s=POLL_TIMEOUT_S
            )
        if stats is not None and stats.runs is not None:
            self._last_run[peer.node_id] = stats.runs.last
        return stats


def _absent_sample(host: AbsentHost) -> AbsentSample:
    return AbsentSample(process=host.instance_id, hosted=host.names(), until_ms=host.until_ms, fate=host.fate)


def _is_idle(sample: ClusterSample) -> bool:
    """Return whether all processes respond, and no handler has run since the last sample."""
    runs = [process.stats.runs for process in sample.processes if process.stats is not None]
    return not any(process.late_s for process in sample.processes) and not any(
        run and (run.ended or run.running) for run in runs
    )
