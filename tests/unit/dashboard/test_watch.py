"""What viewers of a dashboard get."""

from __future__ import annotations

import asyncio
import time
from contextlib import aclosing
from unittest import mock

import anyio
import msgspec
import pytest
from autogen_core.exceptions import UndeliverableException

from tests.timeouts import DEADLINE_S
from zmqagents import ZmqAgentRuntime
from zmqagents.dashboard import watching
from zmqagents.dashboard.watching import Look, Watch
from zmqagents.runtime.telemetry.stats import Run, Runs, Stats

RUN = Run("adder/0", "Add", "call", began_ms=0.0, taken_s=0.1)


async def first_look(watch: Watch) -> Look:
    async with aclosing(watch.looks()) as looks:  # type: ignore[type-var]  # an async generator
        return msgspec.json.decode(await asyncio.wait_for(anext(looks), DEADLINE_S), type=Look)


async def test_first_viewer_gets_no_stale_data() -> None:
    runtime = mock.create_autospec(ZmqAgentRuntime, instance=True)
    runtime.peers.return_value = []
    watch = Watch(runtime, "shop")

    async def view() -> None:
        async for _ in watch.looks():
            viewers.cancel_scope.cancel()  # as the server does for one that has left

    async with anyio.create_task_group() as viewers:
        viewers.start_soon(view)
    left_ms = time.time() * 1_000
    assert (await first_look(watch)).at_ms > left_ms


@pytest.mark.parametrize("error", [UndeliverableException("gone"), msgspec.ValidationError("of another version")])
async def test_process_that_reports_nothing_is_shown_without_statistics(error: Exception) -> None:
    runtime = mock.create_autospec(ZmqAgentRuntime, instance=True)
    runtime.peers.return_value = [mock.Mock(node_id="1", instance_id="edge", state="up", path="direct", guest=False)]
    runtime.figures.side_effect = error
    [edge] = (await first_look(Watch(runtime, "shop"))).processes
    assert (edge.process, edge.figures) == ("edge", None)


@pytest.mark.parametrize(
    ("runs", "pause"),
    [
        (Runs(last=7, ended=[], running=[], left_out=0), "AT_REST_S"),
        (Runs(last=7, ended=[RUN], running=[], left_out=0), "EVERY_S"),
        (Runs(last=7, ended=[], running=[RUN], left_out=0), "EVERY_S"),
    ],
)
async def test_idle_cluster_is_polled_less_often(monkeypatch: pytest.MonkeyPatch, runs: Runs, pause: str) -> None:
    runtime = mock.create_autospec(ZmqAgentRuntime, instance=True)
    runtime.peers.return_value = [mock.Mock(node_id="1", instance_id="edge", state="up", path="direct", guest=False)]
    runtime.figures.return_value = Stats("edge", "1", runs=runs)
    for name in ("AT_REST_S", "EVERY_S"):
        monkeypatch.setattr(watching, name, 0.0 if name == pause else 3_600.0)
    async with aclosing(Watch(runtime, "shop").looks()) as looks:  # type: ignore[type-var]  # an async generator
        for _ in range(3):
            await asyncio.wait_for(anext(looks), DEADLINE_S)


async def test_departure_from_an_idle_cluster_is_noticed_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    runtime = mock.create_autospec(ZmqAgentRuntime, instance=True)
    runtime.peers.return_value = [mock.Mock(node_id="1", instance_id="edge", state="up", path="direct", guest=False)]
    runtime.figures.return_value = Stats("edge", "1", runs=Runs(last=7, ended=[], running=[], left_out=0))
    monkeypatch.setattr(watching, "EVERY_S", 0.0)
    monkeypatch.setattr(watching, "AT_REST_S", 3_600.0)
    async with aclosing(Watch(runtime, "shop").looks()) as looks:  # type: ignore[type-var]  # an async generator
        await asyncio.wait_for(anext(looks), DEADLINE_S)
        runtime.peers.return_value = []
        assert msgspec.json.decode(await asyncio.wait_for(anext(looks), DEADLINE_S), type=Look).processes == []
