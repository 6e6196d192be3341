"""Jobs on each engine, when their worker is killed or stopped."""

import signal

import pytest

from tests.effort import soak
from tests.unit.runtime.durable.workers import SERIAL, Serial, Work, done_by, gates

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
