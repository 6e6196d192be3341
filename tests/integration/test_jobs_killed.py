"""Jobs on each engine, when their worker is killed or stopped, or their store fails."""

import asyncio
import signal
from contextlib import aclosing

import pytest
from autogen_core import AgentId

from tests.effort import soak
from tests.integration.clusters import within
from tests.unit.runtime.durable.workers import SERIAL, Serial, Work, done_by, gates
from zmqagents.errors import StoreError
from zmqagents.runtime.durable.storage import MessageStore

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("number", [signal.SIGKILL, *soak(signal.SIGTERM)])
async def test_jobs_outlive_their_worker_and_have_one_effect(cluster, launch, engine_url, number):
    caller = await cluster.host()
    worker = await launch(
        "job_worker", cluster=cluster.name, seeds=cluster.endpoints(), state=engine_url, drain_timeout_s=0.1
    )
    await worker.report("started")
    jobs = [await caller.submit(Work(name, gate="elsewhere", parts=1), SERIAL) for name in "ab"]
    parts = jobs[0].parts()
    assert not (await anext(parts)).restarted
    worker.signal(number)
    await worker.exit_code()
    gates["elsewhere"].set()
    await cluster.host(Serial, state=engine_url)
    assert [part.restarted async for part in parts] == [True]
    assert [await job.result() for job in jobs] == ["A", "B"]
    assert [(await job.status()).attempts for job in jobs] == [2 if number == signal.SIGKILL else 1, 1]
    assert await done_by(caller, SERIAL) == ["a", "b"]


@pytest.mark.parametrize("successors", [1, 2])
async def test_interrupted_job_is_not_overtaken_at_hosts_that_joined_during_the_crash(
    cluster, launch, tmp_path, successors
):
    url, caller = f"sqlite://{tmp_path}/jobs.db", await cluster.host()
    worker = await launch("job_worker", cluster=cluster.name, seeds=cluster.endpoints(), state=url)
    await worker.report("started")
    agents = [AgentId("serial", key) for key in "12"]
    jobs = [await caller.submit(Work(name, gate="elsewhere", parts=1), agent) for name in "abcd" for agent in agents]
    for job in jobs[:2]:
        async with aclosing(job.parts()) as parts:
            await anext(parts)
    gates["elsewhere"].set()
    worker.signal(signal.SIGSTOP)
    await asyncio.gather(*(cluster.host(Serial, state=url, join_timeout_s=0.2) for _ in range(successors)))
    worker.signal(signal.SIGKILL)
    await within(asyncio.gather(*(job.result() for job in jobs)))
    assert [await done_by(caller, agent) for agent in agents] == [list("abcd")] * 2


async def test_job_keeps_its_place_if_the_store_fails_at_its_start(cluster, tmp_path, monkeypatch):
    swap, failures = MessageStore.swap, [StoreError("it is down")]

    async def failing_swap(self, old, new):
        if old.id == "b" and failures:
            raise failures.pop()
        return await swap(self, old, new)

    monkeypatch.setattr(MessageStore, "swap", failing_swap)
    runtime = await cluster.host(Serial, state=f"sqlite://{tmp_path}/jobs.db")
    jobs = [await runtime.submit(Work(name, gate="submitted"), SERIAL, job_id=name) for name in "abc"]
    gates["submitted"].set()
    await within(asyncio.gather(*(job.result() for job in jobs)))
    assert await done_by(runtime, SERIAL) == list("abc")
    assert not failures
