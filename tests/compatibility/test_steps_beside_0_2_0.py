"""Release 0.2.0 never runs a job that has steps."""

import asyncio

import pytest

from tests.compatibility import office
from tests.unit.runtime.durable.steps.scripts import Actor, calls, paid, reach, script
from zmqagents import StateError, step, wait_for_signal

pytestmark = [pytest.mark.integration, pytest.mark.slow]

CLERK = office.clerk("1")


@pytest.mark.parametrize("engine_url", ["sqlite"], indirect=True)
async def test_job_with_steps_waits_out_a_rollback(cluster, launch, package_0_2_0, engine_url):
    async def approval(_):
        return await step("quote", paid, "quote"), await wait_for_signal("go")

    async def start_new_host():
        host = await cluster.host(state=engine_url)
        await Actor.register(host, CLERK.type, Actor)
        return host

    calls.clear()
    caller, new = await cluster.host(state=engine_url), await start_new_host()
    await caller.wait_for_agents(CLERK.type)
    job = await caller.submit(script(approval), CLERK)
    await reach(job, "waiting")
    await new.stop()

    place = {"cluster": cluster.name, "discovery": "none", "listen": "loopback", "seeds": cluster.endpoints()}
    old = await launch("office_member", source=package_0_2_0, state=engine_url, **place)
    await old.report("started")
    await caller.wait_for_agents(CLERK.type)
    await job.signal("go", "yes")
    await old.log("from a newer release, and is skipped")
    result = asyncio.ensure_future(job.result())
    await caller.submit("approval", CLERK, job_id=job.id)
    assert [one.listed_status.state async for one in caller.jobs(CLERK)] == [(await job.status()).state] == ["queued"]
    with pytest.raises(StateError, match="lacks attempt_timeout_s"):
        await caller.submit("approval", CLERK, attempt_timeout_s=1)

    await start_new_host()
    await old.stop()
    assert await result == repr(("quote 1", "yes"))
