"""``zmqagents run`` with ``ZMQAGENTS_STATE=cluster``."""

import asyncio
import signal

import pytest

from tests.support.effort import soak

pytestmark = [pytest.mark.integration, pytest.mark.slow]

START_TIMEOUT_S = 30  # a busy machine has imported the application by then


@pytest.mark.parametrize("late_s", [0, *soak(2 * START_TIMEOUT_S)])
async def test_worker_waits_for_a_lender_beyond_the_start_timeout(run, cluster, store, late_s):
    runner = run("--workers", "1", "--start-timeout", str(START_TIMEOUT_S), ZMQAGENTS_STATE="cluster")
    await runner.logs("the start waits for the cluster's store")
    await asyncio.sleep(late_s)
    assert (await runner.probe())[0] == 503
    await cluster.host(state=store)
    await runner.ready()
    runner.process.send_signal(signal.SIGTERM)
    assert await runner.exit_status() == 0
