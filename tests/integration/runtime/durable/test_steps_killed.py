"""Steps and waits on each engine, through kills and deploys of real processes."""

import pytest
from autogen_core import AgentId

from tests.support.effort import soak
from tests.unit.runtime.durable.steps.scripts import reach

pytestmark = pytest.mark.integration

STEPPER = AgentId("stepper", "1")


@pytest.fixture
def start_worker(cluster, launch, engine_url):
    return lambda **options: launch(
        "stepper", cluster=cluster.name, seeds=cluster.endpoints(), state=engine_url, **options
    )


def events_of(worker):
    return [(report["name"], report["event"]) for report in worker._reports if report["what"] == "step"]


@pytest.mark.slow
@pytest.mark.parametrize("engine_url", ["sqlite", *soak("redis", "postgresql")], indirect=True)
async def test_no_stored_step_runs_twice_when_the_worker_is_killed_after_each_record(cluster, start_worker, engine_url):
    caller = await cluster.host(state=engine_url)
    job, events, states = await caller.submit("", STEPPER), [], []
    while "succeeded" not in states:
        worker = await start_worker(dies="after records" if states else "at start")
        await worker.exit_code()
        events += events_of(worker)
        status = await job.status()
        states.append(status.waiting_for[0].name if status.state == "waiting" else status.state)
        assert status.state != "failed", status
        if states[-1] == "go":
            await job.signal("go", "yes")
    assert await job.result() == "a1 b1 yes z1"
    assert {"running", "go", "pause"} < set(states)
    for name in "abz":
        assert [event for one, event in events if one == name][-2:] == ["ran", "stored"]
        assert events.count((name, "stored")) == 1
    await (await start_worker()).report("started")
    assert await caller.agent_save_state(STEPPER) == {"count": 1}


async def test_waiting_jobs_continue_in_a_release_that_adds_and_reorders_steps(cluster, start_worker):
    caller, old = await cluster.host(), await start_worker()
    await old.report("started")
    jobs = [await caller.submit("", AgentId("stepper", str(number))) for number in range(3)]
    for job in jobs:
        await reach(job, "waiting")
    new = await start_worker(release=2)
    await new.report("started")
    await old.stop()
    for job in jobs:
        await job.signal("go", "yes")
    assert [await job.result() for job in jobs] == ["n2 b1 a1 yes z2"] * 3
    await new.stop()
    assert sorted(name for name, _ in events_of(new)) == list("nnnzzz")
