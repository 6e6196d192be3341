"""Release 0.8.0 passes no work on, and follows no such move. Everything still runs once beside it."""

from functools import partial

import pytest

from tests.support.clusters import within
from tests.support.transcribers import Transcriber, burst, launch_transcriber, runs_in
from zmqagents.runtime.limits.pool import Pool

pytestmark = [pytest.mark.integration, pytest.mark.slow]


async def test_work_moves_only_between_new_hosts_and_for_new_senders(
    cluster, launch, package_of, tmp_path, monkeypatch
):
    log, state = tmp_path / "runs", f"sqlite:///{tmp_path}/state.db"
    caller = await cluster.host()
    start_old = partial(launch_transcriber, launch, cluster, source=package_of("0.8.0"))
    await start_old(state=state, hosted=["old", 0.01, str(log)])
    old_caller = await start_old()
    for name, takes_s in {"slow": 0.3, "fast": 0.01}.items():
        await Transcriber.register(
            await cluster.host(state=state), "transcriber", partial(Transcriber, name, takes_s, log)
        )
    await within(caller.wait_for_agents("transcriber", 3))
    moved, pass_on = set(), Pool.pass_on

    def recorded(pool, contender, host):
        moved.add(contender.key.removeprefix("transcriber/"))
        pass_on(pool, contender, host)

    monkeypatch.setattr(Pool, "pass_on", recorded)
    ours, theirs = ([f"{kind}-{by}-{n}" for kind in ("call", "job") for n in range(18)] for by in ("new", "old"))

    hosts = await within(burst(caller, ours)) + await old_caller.ask("burst", names=theirs, hosts=3)

    assert set(hosts) == {"old", "slow", "fast"}
    assert sorted(runs_in(log)) == sorted(ours + theirs)
    assert moved
    assert not any(name.startswith("call-old") for name in moved)
    assert all(host != "old" for name, host in zip(ours + theirs, hosts, strict=True) if name in moved)
