"""Jobs of a worker process that loses only its store, or only its peers."""

import signal

import pytest

from tests.support.clusters import eventually, within
from tests.support.effort import soak
from tests.support.internals import lifecycle_of
from tests.support.replication import Proxy
from tests.unit.runtime.durable.workers import SERIAL, Serial, Work, done_by, gates, started

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def _open_gate():
    """In this process; the worker's gates never open."""
    started.clear()
    gates["elsewhere"].set()


async def submit_two(caller):
    jobs = [await caller.submit(Work(name, gate="elsewhere", parts=1), SERIAL) for name in "ab"]
    await within(anext(jobs[0].parts()))
    return jobs


@pytest.mark.parametrize("engine", ["redis", *soak("postgresql")])
async def test_jobs_move_in_order_and_at_no_cost_when_worker_loses_store(cluster, launch, engine, request):
    server = request.getfixturevalue(f"{engine}_server")
    url, proxy, caller = server.fresh_url(), Proxy(server), await cluster.host()
    async with proxy.serving(url) as proxied:
        worker = await launch("job_worker", cluster=cluster.name, seeds=cluster.endpoints(), state=proxied)
        await worker.report("started")
        jobs = await submit_two(caller)
        await cluster.host(Serial, state=url)
        proxy.stays_down = True
        proxy.lose_next("request")
        assert [await job.result(timeout_s=60) for job in jobs] == ["A", "B"]
    assert [(await job.status()).attempts for job in jobs] == [1, 1]
    assert await done_by(caller, SERIAL) == ["a", "b"]


async def test_job_beyond_split_is_taken_over_only_when_its_worker_is_killed(cluster, launch, tmp_path, monkeypatch):
    monkeypatch.setattr("zmqagents.runtime.durable.hosts.heartbeats.REPORT_AFTER_S", 0)
    url, caller = f"sqlite://{tmp_path}/state.db", await cluster.host()
    worker = await launch("job_worker", cluster=cluster.name, seeds=cluster.endpoints(), state=url)
    await worker.report("started")
    jobs = await submit_two(caller)
    other = await cluster.host(Serial, state=url, seeds=[])
    await eventually(lambda: lifecycle_of(other).running.durable.liveness.split_from)
    assert started == []
    worker.signal(signal.SIGKILL)
    assert [await within(other.job(SERIAL, job.id).result()) for job in jobs] == ["A", "B"]
    assert await done_by(other, SERIAL) == ["a", "b"]
