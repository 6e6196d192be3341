"""A test learns at once of a job that has stopped because its replay differs."""

import asyncio
import warnings

import pytest
from autogen_core import AgentId

from tests.support.clusters import within
from tests.support.stopped_jobs import deploy, quote, stopped_order
from tests.unit.runtime.durable.steps.scripts import ACTOR, Actor, calls, script
from zmqagents import JobBlockedError, durable_sleep, wait_for_job
from zmqagents.testing import AgentCluster, ReplayWarning, crash_test

pytestmark = pytest.mark.integration


@pytest.fixture
async def cluster():
    calls.clear()
    with warnings.catch_warnings(action="ignore", category=ReplayWarning):
        async with AgentCluster() as cluster:
            yield cluster


async def setup(runtime):
    await Actor.register(runtime, "actor", Actor)


async def started(cluster, **settings):
    runtime = cluster.runtime(state=cluster.store, **settings)
    await setup(runtime)
    await runtime.start()
    return runtime


async def varying(_):
    deploy(calls["varying"])
    await quote()
    await durable_sleep("pause", 0.3)


async def suspending_parent(agent):
    return await wait_for_job(await agent.runtime.submit(script(varying), AgentId("actor", "2")))


async def running_parent(agent):
    return await (await agent.runtime.submit(script(varying), AgentId("actor", "2"))).result()


async def test_skipped_minute_tells_a_caller_who_is_waiting(cluster):
    waiting = asyncio.create_task((await stopped_order(await started(cluster))).result())
    await cluster.advance(30)
    assert not waiting.done()
    await cluster.advance(30)
    with pytest.raises(JobBlockedError):
        await asyncio.wait_for(waiting, 10)


@pytest.mark.parametrize("function", [varying, suspending_parent, running_parent])
async def test_always_replay_raises_without_waiting_for_a_deploy(cluster, function):
    job = await (await started(cluster, always_replay=True)).submit(script(function), ACTOR)
    with pytest.raises(JobBlockedError, match="'quote'"):
        await within(job.result(20))


async def test_crash_test_raises_without_waiting_for_its_timeout():
    async def scenario(runtime, _cluster):
        return await (await runtime.submit(script(varying), ACTOR)).result()

    with pytest.raises(JobBlockedError, match="'quote'"):
        await crash_test(setup, scenario)
