"""The pytest plugin, as a user's test sees it."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys

import pytest
from autogen_core import AgentId

from tests.support.agents import Echo, agent
from tests.support.clusters import eventually, joined_peers, within
from tests.support.messages import Text
from tests.support.processes import ROOT
from tests.support.timeouts import DEADLINE_S
from zmqagents.errors import RuntimeNotStartedError
from zmqagents.testing import AgentCluster

pytestmark = pytest.mark.integration
pytest_plugins = ["zmqagents.testing"]


@pytest.mark.parametrize("first", [0, 1])
async def test_runtimes_find_each_other_in_any_order_of_start(agent_cluster: AgentCluster, first: int) -> None:
    runtimes = agent_cluster.runtime(), agent_cluster.runtime()
    await Echo.register(runtimes[0], "echo", Echo)
    await within(runtimes[first].start())
    await within(runtimes[1 - first].start())
    assert await within(runtimes[1].send_message(Text("hi"), agent("echo"))) == Text("hi")
    assert [peer.instance_id for peer in runtimes[0].peers()] == ["runtime-2"]


async def test_runtimes_are_stopped_whatever_happens() -> None:
    async def failing_test() -> None:
        async with AgentCluster() as cluster:
            made.extend([cluster.runtime(), cluster.runtime(), cluster.runtime()])
            await made[0].start()
            await made[1].start()
            await made[1].stop()
            raise ZeroDivisionError

    made = []  # type: ignore[var-annotated]
    with pytest.raises(ZeroDivisionError):
        await within(failing_test())
    for runtime in made:
        with pytest.raises(RuntimeNotStartedError):
            runtime.peers()
    assert asyncio.all_tasks() == {asyncio.current_task()}


async def test_clusters_never_meet_whatever_the_environment_says(monkeypatch: pytest.MonkeyPatch) -> None:
    async with AgentCluster() as one, AgentCluster() as other:
        for name, value in one.environment.items():
            monkeypatch.setenv(name, value)
        runtimes = one.runtime(), one.runtime(), other.runtime()
        for runtime in runtimes:
            await within(runtime.start())
        await eventually(lambda: joined_peers(runtimes[0]) == joined_peers(runtimes[1]) == 1)
        assert runtimes[2].peers() == []


async def test_program_joins_the_cluster_of_the_test_that_starts_it(agent_cluster: AgentCluster) -> None:
    caller = agent_cluster.runtime()
    worker = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "examples.worker_and_coordinator.worker"),
        cwd=ROOT,
        env={**os.environ, **agent_cluster.environment},
        stdout=subprocess.DEVNULL,
    )
    try:
        await within(caller.start())
        await caller.wait_for_agents("worker", 1, DEADLINE_S)
        assert (await caller.agent_metadata(AgentId("worker", "default")))["type"] == "worker"
    finally:
        worker.kill()
        await worker.wait()
