"""Polls the statistics of all processes of a cluster, while anybody watches.

All viewers share one poll each second, or every other second while no agent handles anything and nobody comes or goes:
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
from zmqagents.admin.monitor import NO_FIGURES
from zmqagents.runtime.peer_info import PeerInfo
from zmqagents.runtime.runtime import ZmqAgentRuntime
from zmqagents.runtime.telemetry.stats import Stats

EVERY_S = 1.0
AT_REST_S = 2.0
NOTICE_S = 0.2  # between looks at who is there, which cost the cluster nothing
KEPT = 60  # looks that a new viewer gets at once
PATIENCE_S = 0.8  # a process that takes longer is shown as busy, and not asked again before it has answered
ANSWER_S = 60.0  # a blocked process answers when it goes on


class Seen(Struct, omit_defaults=True):
    """One process at one look."""

    process: str
    node: str
    state: str
    path: str
    late_s: float = 0.0
    """For how long it has not answered; 0 if it answers."""
    figures: Stats | None = None


class Look(Struct):
    """The cluster at one moment."""

    cluster: str
    at_ms: float
    """Milliseconds since 1970, by the clock of the process that looks."""
    processes: list[Seen]


class Watch:
    """Looks at the cluster of ``runtime``, a guest there."""

    def __init__(self, runtime: ZmqAgentRuntime, cluster: str) -> None:
        self._runtime = runtime
        self._cluster = cluster
        self._viewers = 0
        self._looking: asyncio.Task[None] | None = None
        self._looks: deque[tuple[int, bytes]] = deque(maxlen=KEPT)
        self._news = asyncio.Condition()
        self._asked: dict[str, tuple[float, asyncio.Task[Stats | None]]] = {}
        """By node id: since when an answer is awaited."""
        self._last_run: dict[str, int] = {}
        self._closed = False

    async def close(self) -> None:
        """End the streams of all viewers."""
        async with self._news:
            self._closed = True
            self._news.notify_all()

    async def looks(self) -> AsyncIterator[bytes]:
        """Each look as JSON, for one viewer: those of the last minute first. One that is too slow misses some."""
        self._viewers += 1
        if self._looking is None:
            self._looking = create_task(self._look_on())
        seen = 0
        try:
            while not self._closed:
                for number, look in list(self._looks):
                    if number > seen:
                        seen = number
                        yield look
                async with self._news:
                    while self._newest <= seen and not self._closed:
                        await self._news.wait()
        finally:
            self._viewers -= 1
            if not self._viewers:
                self._rest()

    @property
    def _newest(self) -> int:
        return self._looks[-1][0] if self._looks else 0

    def _rest(self) -> None:
        """Not async: the server cancels the task of a viewer that leaves, which would end at the first ``await``."""
        if self._looking is not None:
            self._looking.cancel()
            self._looking = None
        for _, task in self._asked.values():
            task.cancel()
        self._asked.clear()
        self._looks.clear()

    async def _look_on(self) -> None:
        while True:
            began_s = asyncio.get_running_loop().time()
            look = await self._look()
            self._looks.append((self._newest + 1, msgspec.json.encode(look)))
            async with self._news:
                self._news.notify_all()
            await self._until_due(look, began_s)

    async def _until_due(self, look: Look, began_s: float) -> None:
        """Return when it is time for the look after this one."""
        loop = asyncio.get_running_loop()
        pause_s = AT_REST_S if _is_at_rest(look) else EVERY_S
        await asyncio.sleep(max(0.0, began_s + min(pause_s, EVERY_S) - loop.time()))
        seen = {(seen.node, seen.state) for seen in look.processes}
        while loop.time() < began_s + pause_s:
            if seen != {(peer.node_id, peer.state) for peer in self._others()}:
                return
            await asyncio.sleep(NOTICE_S)

    def _others(self) -> list[PeerInfo]:
        return [peer for peer in self._runtime.peers() if not peer.guest]

    async def _look(self) -> Look:
        now_s = asyncio.get_running_loop().time()
        peers = sorted(self._others(), key=lambda peer: peer.instance_id)
        for peer in peers:
            if peer.node_id not in self._asked:
                self._asked[peer.node_id] = now_s, create_task(self._figures(peer))
        if self._asked:
            await asyncio.wait([task for _, task in self._asked.values()], timeout=PATIENCE_S)
        processes = [self._seen(peer) for peer in peers]
        for node_id in self._asked.keys() - {peer.node_id for peer in peers}:  # it has gone
            self._asked.pop(node_id)[1].cancel()
        return Look(self._cluster, time.time() * 1_000, processes)

    def _seen(self, peer: PeerInfo) -> Seen:
        seen = Seen(peer.instance_id, peer.node_id, peer.state, peer.path)
        since_s, task = self._asked[peer.node_id]
        if task.done():
            del self._asked[peer.node_id]
            seen.figures = task.result()
        else:
            seen.late_s = asyncio.get_running_loop().time() - since_s
        return seen

    async def place_of(self, agent: str) -> str:
        """Where an agent lives, in words. Asking doesn't create it."""
        agent = agent if "/" in agent else f"{agent}/default"
        agent_type = agent.partition("/")[0]
        hosts = [peer for peer in self._runtime.peers() if agent_type in peer.agent_types]
        if not hosts:
            return f"no process hosts agents of type {agent_type}"
        answers = await asyncio.gather(*(self._has(peer, agent) for peer in hosts))
        places = [peer.instance_id for peer, has in zip(hosts, answers, strict=True) if has]
        if places:
            return f"{agent} is active on {' and '.join(places)}"
        silent = [peer.instance_id for peer, has in zip(hosts, answers, strict=True) if has is None]
        unsure = f"; {', '.join(silent)} did not respond" if silent else ""
        return f"{agent} is not active: its next message activates it{unsure}"

    async def _has(self, peer: PeerInfo, agent: str) -> bool | None:
        """Whether the process has the agent; None if it doesn't say."""
        try:
            return (await self._runtime.figures(peer, agent=agent)).has_agent
        except NO_FIGURES:
            return None

    async def _figures(self, peer: PeerInfo) -> Stats | None:
        """None for a process that can't tell: it has just gone, or is of another version or language."""
        figures = None
        with contextlib.suppress(*NO_FIGURES):
            figures = await self._runtime.figures(
                peer, runs_behind=self._last_run.get(peer.node_id, 0), timeout_s=ANSWER_S
            )
        if figures is not None and figures.runs is not None:
            self._last_run[peer.node_id] = figures.runs.last
        return figures


def _is_at_rest(look: Look) -> bool:
    """Whether all processes answer, and no handler has run since the last look."""
    runs = [seen.figures.runs for seen in look.processes if seen.figures is not None]
    return not any(seen.late_s for seen in look.processes) and not any(
        run and (run.ended or run.running) for run in runs
    )
