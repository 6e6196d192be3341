"""Queued calls and jobs move between real processes, also when one is killed."""

import asyncio
from functools import partial

import pytest

from tests.support.clusters import eventually, within
from tests.support.timeouts import NEVER_S
from tests.support.transcribers import burst, launch_transcriber, runs_in

pytestmark = [pytest.mark.integration, pytest.mark.slow]


async def test_a_kill_of_the_host_that_has_moved_work_repeats_no_call_and_loses_no_job(cluster, launch, tmp_path):
    log, caller = tmp_path / "runs", await cluster.host()
    start = partial(launch_transcriber, launch, cluster, state=f"sqlite:///{tmp_path}/state.db")
    await start(hosted=["stuck", NEVER_S, str(log)])
    first = asyncio.ensure_future(burst(caller, ["first"]))
    await eventually(lambda: runs_in(log))
    calls, jobs = ([f"{kind}-{number}" for number in range(8)] for kind in ("call", "job"))
    called = asyncio.ensure_future(burst(caller, calls))

    doomed = await start(hosted=["doomed", NEVER_S, str(log)])
    await eventually(lambda: len(runs_in(log)) == 2)
    await start(hosted=["fast", 0.05, str(log)])
    await eventually(lambda: set(calls) <= set(runs_in(log)))
    submitted = asyncio.ensure_future(burst(caller, jobs))
    await eventually(lambda: set(jobs) & set(runs_in(log)))
    doomed.kill()

    assert sorted(await within(called)) == ["fast"] * 7 + ["lost"]
    assert await within(submitted) == ["fast"] * 8
    assert sorted(runs_in(log)) == [*calls, "first", *jobs]
    first.cancel()
