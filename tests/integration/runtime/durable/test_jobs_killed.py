"""Jobs on each engine, when their worker is killed, stopped or blocked."""

import asyncio
import signal

import pytest
from autogen_core import AgentId

from tests.support.clusters import eventually, node_of, within
from tests.support.effort import soak
from tests.unit.runtime.durable.workers import SERIAL, Serial, Work, done_by, gates
from zmqagents import JobCancelledError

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


async def test_job_is_cancelled_and_others_run_when_its_worker_is_blocked(cluster, launch, tmp_path):
    url = f"sqlite:///{tmp_path}/state.db"
    caller = await cluster.host(drain_timeout_s=0.1)
    worker = await launch("job_worker", cluster=cluster.name, seeds=cluster.endpoints(), state=url)
    await worker.report("started")
    done = [await caller.submit(Work("done"), AgentId("serial", f"d{n}")) for n in range(20)]
    await within(asyncio.gather(*(job.result() for job in done)))
    queued = [await caller.submit(Work("later"), AgentId("serial", f"q{n}"), in_s=3_600) for n in range(20)]
    stuck = await caller.submit(Work("stuck", blocks=True), SERIAL)
    await eventually(lambda: [peer.state for peer in caller.peers()] == ["busy"])
    healthy = await cluster.host(Serial, state=url, drain_timeout_s=0.1)
    directory, own = node_of(healthy).directory, node_of(healthy).node_id
    await eventually(lambda: all(node_of(one).directory.process_count("serial") == 2 for one in (caller, healthy)))
    keys = (f"serial/{number}" for number in range(2, 1000))
    other = AgentId.from_str(next(key for key in keys if directory.home(key) == own))
    assert await (await caller.submit(Work("other"), other)).result() == "OTHER"
    assert {await within(job.result()) for job in done} == {"DONE"}  # the blocked worker is still the home of some
    jobs = [stuck, *queued]
    assert all(await within(asyncio.gather(*(job.cancel() for job in jobs))))
    for job in jobs:
        with pytest.raises(JobCancelledError):
            await within(job.result())
