"""Migrating agents accept callbacks from the calls that they are waiting for."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import dataclass

import pytest

from tests.support.actors import start
from tests.support.agents import agent
from tests.support.clusters import Cluster, within
from tests.support.load import Load, places
from tests.support.messages import Number
from tests.support.processes import Launch, Program
from zmqagents import ZmqAgentRuntime

pytestmark = pytest.mark.integration

KEYS = [f"key-{number}" for number in range(20)]
CALLED_BACK_MS = 1_500
"""So late that the calls of strangers have to wait by then."""


@dataclass
class Scene:
    """A caller in this process, and another process that all agents ask, which calls them back."""

    cluster: Cluster
    launch: Launch
    caller: ZmqAgentRuntime
    helper: Program

    async def host(self, *names: str, policy: str = "by_key") -> list[Program]:
        """Processes that host the agents; the caller knows them."""
        settings = {"kinds": {"tally": "asker"}, "placements": {"tally": policy}}
        started = await start(self.launch, self.cluster.name, *names, count=False, **settings)
        await within(self.caller.wait_for_agents("tally", len(names)))
        return started

    @contextlib.asynccontextmanager
    async def asking(self) -> AsyncIterator[None]:
        """Within the block all agents wait for the helper; when it is left each has been called back, and answered."""
        asked = asyncio.gather(*(self.caller.send_message(Number(CALLED_BACK_MS), agent("tally", key)) for key in KEYS))
        await self.helper.all_reports("helping", len(KEYS))
        yield
        assert [answer.value for answer in await within(asked)] == [1] * len(KEYS)


@pytest.fixture
async def scene(cluster: Cluster, launch: Launch) -> Scene:
    """Nobody hosts the agents yet."""
    caller, [helper] = await asyncio.gather(
        cluster.host(discovery="mdns"), start(launch, cluster.name, "helps", count=False, kinds={"helper": "helper"})
    )
    await within(caller.wait_for_agents("helper"))
    return Scene(cluster, launch, caller, helper)


async def test_agent_migrating_to_a_joining_process_accepts_callbacks(scene: Scene) -> None:
    [first] = await scene.host("w1", policy="rebalance")
    async with scene.asking():
        [second] = await scene.host("w2", policy="rebalance")
    assert set((await within(places(scene.caller, KEYS))).values()) == {first.pid, second.pid}


async def test_agent_of_a_leaving_process_accepts_callbacks(scene: Scene) -> None:
    first, second = await scene.host("w1", "w2")
    async with scene.asking():
        leaving = asyncio.ensure_future(first.stop())
    await leaving
    load = Load(scene.caller, KEYS)
    await asyncio.gather(*(load.call(key, 0) for key in KEYS))
    assert load.places == {key: {second.pid} for key in KEYS}
    assert load.highest == dict.fromkeys(KEYS, 2)


async def test_agent_without_another_host_accepts_callbacks_while_its_process_leaves(scene: Scene) -> None:
    [only] = await scene.host("w1")
    async with scene.asking():
        leaving = asyncio.ensure_future(only.stop())
    await leaving
