"""Queued calls and jobs move between real processes, also when one is killed."""

import asyncio
from functools import partial

import pytest

from tests.support.clusters import eventually, within
from tests.support.timeouts import NEVER_S
from tests.support.transcribers import Transcriber, burst, launch_transcriber, runs_in
from zmqagents.protocol.connections.features import FEATURES
from zmqagents.protocol.wire.records import SHARES_WORK
from zmqagents.runtime.limits.pool import Pool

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


async def test_work_moves_only_between_members_that_share_work(cluster, tmp_path, monkeypatch):
    """A member in another language may lack the feature. It then takes no moved work, and its calls never move."""
    log, state = tmp_path / "runs", f"sqlite:///{tmp_path}/state.db"

    async def start_host(name, takes_s):
        runtime = await cluster.host(state=state)
        await Transcriber.register(runtime, "transcriber", partial(Transcriber, name, takes_s, log))

    caller = await cluster.host()
    with monkeypatch.context() as patch:
        patch.setattr("zmqagents.runtime.cluster.membership.FEATURES", FEATURES - {SHARES_WORK})
        await start_host("plain", 0.01)
        plain_caller = await cluster.host()
    await start_host("slow", 0.3)
    await start_host("fast", 0.01)
    for runtime in (caller, plain_caller):
        await within(runtime.wait_for_agents("transcriber", 3))
    moved, pass_on = set(), Pool.pass_on

    def recorded(pool, contender, host):
        moved.add(contender.key.removeprefix("transcriber/"))
        pass_on(pool, contender, host)

    monkeypatch.setattr(Pool, "pass_on", recorded)
    ours, theirs = ([f"{kind}-{by}-{n}" for kind in ("call", "job") for n in range(18)] for by in ("sharing", "plain"))

    hosts = await within(burst(caller, ours)) + await within(burst(plain_caller, theirs))

    assert set(hosts) == {"plain", "slow", "fast"}
    assert sorted(runs_in(log)) == sorted(ours + theirs)
    assert moved
    assert not any(name.startswith("call-plain") for name in moved)
    assert all(host != "plain" for name, host in zip(ours + theirs, hosts, strict=True) if name in moved)
