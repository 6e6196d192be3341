"""Release 0.9.0 keeps failing work and abandoned calls, but its callers and hosts work with a host that does not."""

from functools import partial

import pytest

from tests.support.clusters import eventually, new_name, node_of, within
from tests.support.internals import lifecycle_of
from tests.support.timeouts import NEVER_S
from tests.support.transcribers import Transcriber, burst, launch_transcriber, runs_in
from zmqagents import __version__

pytestmark = [pytest.mark.integration, pytest.mark.slow]

NAMES = [f"call-{number}" for number in range(100)]


@pytest.fixture
def start_old(cluster, launch, package_of):
    return partial(launch_transcriber, launch, cluster, source=package_of("0.9.0"))


async def test_broken_host_passes_the_calls_of_an_old_caller_to_an_old_host(cluster, start_old, tmp_path):
    log = tmp_path / "runs"
    await Transcriber.register(broken := await cluster.host(), "transcriber", partial(Transcriber, "broken", 0, log))
    await start_old(hosted=["old", 0.005, str(log)])
    await within(broken.wait_for_agents("transcriber", 2))

    hosts = await (await start_old()).ask("burst", names=NAMES, hosts=2)

    assert 8 <= hosts.count("broken") == len(NAMES) - hosts.count("old") <= 18
    assert sorted(runs_in(log)) == sorted(NAMES)


async def test_each_call_runs_once_beside_a_broken_old_host(cluster, start_old, tmp_path):
    log = tmp_path / "runs"
    await Transcriber.register(caller := await cluster.host(), "transcriber", partial(Transcriber, "new", 0.005, log))
    await start_old(hosted=["broken", 0, str(log)])
    await within(caller.wait_for_agents("transcriber", 2))

    assert set(await within(burst(caller, NAMES))) == {"new", "broken"}
    assert sorted(runs_in(log)) == sorted(NAMES)


async def test_queued_calls_of_a_killed_old_caller_are_dropped(cluster, start_old, tmp_path):
    log = tmp_path / "runs"
    host = await cluster.host(concurrency={"transcriber": {"drop_abandoned": True}}, drain_timeout_s=0)
    await Transcriber.register(host, "transcriber", partial(Transcriber, "new", NEVER_S, log))
    script = await start_old()
    await script.tell("burst", names=NAMES, hosts=1)
    await eventually(lambda: len(node_of(host).served) == len(NAMES))
    [pool] = lifecycle_of(host).running.limiter.pools.values()
    await eventually(lambda: len(pool.queued) == len(NAMES) - 1)

    script.kill()

    await eventually(lambda: not pool.queued)
    assert (runs_in(log), pool.running) == (NAMES[:1], 1)


def test_job_with_large_arrays_replays_after_an_upgrade(python, tmp_path):
    place = f"sqlite:///{tmp_path}/state.db", new_name()
    for version, half in (("0.9.0", "begin"), (__version__, "finish")):
        assert python(version, "-m", "tests.compatibility.film", half, *place) == f"{version}\n"
