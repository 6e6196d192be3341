"""What viewers of a dashboard get."""

from __future__ import annotations

import asyncio
import time
from contextlib import aclosing

import anyio
import msgspec
import pytest
from autogen_core.exceptions import UndeliverableException

from tests.support.timeouts import DEADLINE_S
from tests.unit.cli.builders import a_peer, a_runtime
from zmqagents.dashboard import feed
from zmqagents.dashboard.feed import ClusterSample, SampleFeed
from zmqagents.runtime.telemetry.stats import Run, Runs, Stats

RUN = Run("adder/0", "Add", "call", began_ms=0.0, taken_s=0.1)


async def first_sample(samples_feed: SampleFeed) -> ClusterSample:
    async with aclosing(samples_feed.samples()) as samples:  # type: ignore[type-var]  # an async generator
        return msgspec.json.decode(await asyncio.wait_for(anext(samples), DEADLINE_S), type=ClusterSample)


async def test_first_viewer_gets_no_stale_data() -> None:
    runtime = a_runtime()
    runtime.peers.return_value = []
    samples_feed = SampleFeed(runtime, "shop")

    async def view() -> None:
        async for _ in samples_feed.samples():
            viewers.cancel_scope.cancel()  # as the server does for one that has left

    async with anyio.create_task_group() as viewers:
        viewers.start_soon(view)
    left_ms = time.time() * 1_000
    assert (await first_sample(samples_feed)).at_ms > left_ms


@pytest.mark.parametrize("error", [UndeliverableException("gone"), msgspec.ValidationError("of another version")])
async def test_process_that_reports_nothing_is_shown_without_statistics(error: Exception) -> None:
    runtime = a_runtime()
    runtime.peers.return_value = [a_peer(node_id="1", instance_id="edge")]
    runtime.stats.side_effect = error
    [edge] = (await first_sample(SampleFeed(runtime, "shop"))).processes
    assert (edge.process, edge.stats) == ("edge", None)


@pytest.mark.parametrize(
    ("runs", "pause"),
    [
        (Runs(last=7, ended=[], running=[], left_out=0), "IDLE_INTERVAL_S"),
        (Runs(last=7, ended=[RUN], running=[], left_out=0), "INTERVAL_S"),
        (Runs(last=7, ended=[], running=[RUN], left_out=0), "INTERVAL_S"),
    ],
)
async def test_idle_cluster_is_polled_less_often(monkeypatch: pytest.MonkeyPatch, runs: Runs, pause: str) -> None:
    runtime = a_runtime()
    runtime.peers.return_value = [a_peer(node_id="1", instance_id="edge")]
    runtime.stats.return_value = Stats("edge", "1", runs=runs)
    for name in ("IDLE_INTERVAL_S", "INTERVAL_S"):
        monkeypatch.setattr(feed, name, 0.0 if name == pause else 3_600.0)
    async with aclosing(SampleFeed(runtime, "shop").samples()) as samples:  # type: ignore[type-var]  # an async generator
        for _ in range(3):
            await asyncio.wait_for(anext(samples), DEADLINE_S)


async def test_departure_from_an_idle_cluster_is_noticed_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    runtime = a_runtime()
    runtime.peers.return_value = [a_peer(node_id="1", instance_id="edge")]
    runtime.stats.return_value = Stats("edge", "1", runs=Runs(last=7, ended=[], running=[], left_out=0))
    monkeypatch.setattr(feed, "INTERVAL_S", 0.0)
    monkeypatch.setattr(feed, "IDLE_INTERVAL_S", 3_600.0)
    async with aclosing(SampleFeed(runtime, "shop").samples()) as samples:  # type: ignore[type-var]  # an async generator
        await asyncio.wait_for(anext(samples), DEADLINE_S)
        runtime.peers.return_value = []
        assert (
            msgspec.json.decode(await asyncio.wait_for(anext(samples), DEADLINE_S), type=ClusterSample).processes == []
        )
