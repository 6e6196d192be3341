"""The previous release and this code read, deduplicate and extend each other's large mailboxes."""

import asyncio

import pytest

from tests.compatibility.collectors import COLLECTOR, JOBS, Collector, finish, send, value_of
from tests.compatibility.releases import run_python
from tests.support.clusters import within
from tests.support.effort import soak

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@pytest.mark.parametrize("engine_url", ["sqlite", *soak("redis", "postgresql")], indirect=True)
async def test_signals_outlast_a_rollback_and_an_upgrade(cluster, previous, engine_url):
    async def start():
        runtime = await cluster.host(state=engine_url)
        await Collector.register(runtime, COLLECTOR.type, Collector)
        return runtime

    async def run_previous(*arguments):
        return await asyncio.to_thread(run_python, previous, "-m", *arguments)

    host = await start()
    for job_id in JOBS:
        await host.submit("", COLLECTOR, job_id=job_id)
        await send(host, job_id, range(20))
    await host.stop()

    assert await run_previous("tests.compatibility.collectors", engine_url, cluster.name) == "whole"

    host = await start()
    await send(host, JOBS[1], range(23, 30))
    # This writes to the store directly, while the host has the mailbox in its cache.
    signal = "jobs", "signal", str(COLLECTOR), JOBS[1], "next", f'"{value_of(30)}"'
    await run_previous("zmqagents", *signal, "--state", engine_url, "--cluster", cluster.name)
    await send(host, JOBS[1], [31])
    assert await within(finish(host, JOBS[1], 32)) == "whole"
