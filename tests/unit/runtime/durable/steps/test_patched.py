"""One handler serves the jobs that began before a deploy, and those after it."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest
from autogen_core import AgentId

from tests.support.clusters import eventually
from tests.unit.runtime.durable.steps.scripts import ACTOR, Actor, calls, flaky, paid, reach, script, scripts
from zmqagents import Retry, durable_sleep, patched, step, wait_for_job, wait_for_signal

OTHER = AgentId("actor", "2")
added = step.options(added=True)


async def child(agent):
    return await wait_for_signal("end")


async def failed_step(agent):
    with suppress(ConnectionError):
        await step("a", flaky, "a")


async def awaited_child(agent):
    job = await agent.runtime.submit(script(child), OTHER)
    await job.signal("end")
    await wait_for_job(job)


STORED = {
    "step": lambda agent: step("a", paid, "a"),
    "failed step": failed_step,
    "sleep": lambda agent: durable_sleep("nap", 0.01),
    "submit": lambda agent: agent.runtime.submit(script(child), OTHER),
    "submit with an id": lambda agent: agent.runtime.submit(script(child), OTHER, job_id="own"),
    "submit in a step": lambda agent: step("a", submit_only, agent),
    "signal": lambda agent: agent.runtime.job(OTHER, "bystander").signal("ping"),
    "awaited child": awaited_child,
}


async def submit_only(agent):
    await agent.runtime.submit(script(child), OTHER)


async def hang():
    calls["hang"] += 1
    if calls["hang"] == 1:
        await asyncio.Event().wait()


@pytest.fixture
def after_crash(host, start_host, kill):
    """Runs ``old`` until it hangs, and returns the result of ``new`` in the next process."""

    async def run(old, new):
        await reach(await host.submit(script(child), OTHER, job_id="bystander"), "waiting")
        job = await host.submit(script(old), ACTOR, retry=Retry(backoff_s=0.01))
        await eventually(lambda: calls["hang"])
        kill(host)
        scripts["old"] = new
        job = (await start_host(Actor)).job(ACTOR, job.id)
        return await result_of(job)

    return run


async def result_of(job):
    result = await job.result()
    assert not (await job.status()).warnings
    return result


async def after_deploy(host, old, new):
    job = await host.submit(script(old), ACTOR)
    await reach(job, "waiting")
    scripts["old"] = new
    await job.signal("go")
    return job


@pytest.mark.parametrize("kind", STORED)
async def test_patch_is_false_before_the_last_stored_entry_and_true_after_it(after_crash, kind):
    async def old(agent):
        await STORED[kind](agent)
        await step("cut off", hang)

    async def new(agent):
        before = await patched("before")
        await STORED[kind](agent)
        after = await patched("after")
        await step("cut off", hang)
        return before, after

    assert await after_crash(old, new) == "(False, True)"


async def test_finished_step_counts_inside_one_that_was_cut_off(after_crash):
    async def outer():
        await step("inner", paid, "inner")
        await hang()

    async def old(agent):
        await step("outer", outer)

    async def new(agent):
        return await patched("change"), await old(agent)

    assert await after_crash(old, new) == "(False, None)"


async def test_old_and_new_jobs_each_keep_their_decision(host):
    async def old(agent):
        await wait_for_signal("go")

    async def new(agent):
        first = await patched("fraud")
        if first:
            await step("fraud", paid, "fraud")
        await wait_for_signal("go")
        await durable_sleep("replay", 1)
        return first, await patched("fraud"), await patched("later")

    assert await result_of(await after_deploy(host, old, new)) == "(False, False, True)"
    assert calls["fraud"] == 0
    assert await result_of(await after_deploy(host, new, new)) == "(True, True, True)"
    assert calls["fraud"] == 1


async def test_deleting_the_call_gives_no_warning(host):
    async def old(agent):
        return await patched("fraud") and await new(agent)

    async def new(agent):
        return await step("fraud", paid, "fraud"), await wait_for_signal("go")

    job = await after_deploy(host, old, new)

    assert await result_of(job) == "('fraud 1', None)"
    assert [one.name for one in await job.steps()] == ["fraud"]


@pytest.mark.parametrize("kind", [kind for kind in STORED if kind != "submit with an id"])
async def test_patch_is_false_after_added_steps_in_a_job_that_had_passed_it(after_crash, kind):
    async def old(agent):
        await STORED[kind](agent)
        await step("cut off", hang)

    async def new(agent):
        await added("added", paid, "added")
        await asyncio.gather(*(added(name, paid, name) for name in "xy"))
        return await patched("before"), await old(agent), await patched("after")

    assert await after_crash(old, new) == "(False, None, True)"


async def test_patch_is_false_after_an_added_step_in_a_job_that_was_retried(after_crash):
    async def old(agent):
        await step("draft", flaky, "draft")
        await step("charge", paid, "charge")
        await step("cut off", hang)

    async def new(agent):
        await step("draft", flaky, "draft")
        await added("audit", paid, "audit")
        return await step("pay" if await patched("billing") else "charge", paid, "charge")

    await after_crash(old, new)
    assert (calls["draft"], calls["charge"]) == (2, 1)


async def test_waiting_job_is_not_charged_again_after_an_added_step(host):
    async def old(agent):
        await step("charge", paid, "charge")
        await wait_for_signal("go")

    async def new(agent):
        await added("audit", paid, "audit")
        await step("pay" if await patched("billing") else "charge", paid, "charge")
        await wait_for_signal("go")

    await result_of(await after_deploy(host, old, new))
    assert (calls["audit"], calls["charge"]) == (1, 1)


async def test_step_that_reported_a_failed_attempt_does_not_make_a_new_job_old(host):
    async def handler(agent):
        if not calls["report"]:
            await added("report", paid, "report")
            raise ConnectionError
        await step("a", paid, "a")
        return await patched("change")

    assert await (await host.submit(script(handler), ACTOR, retry=Retry(backoff_s=0.01))).result() == "True"


async def test_step_of_a_concurrent_task_does_not_make_a_new_job_old(after_crash):
    async def slow():
        await step("first", paid, "first")
        if not calls["hang"]:
            await asyncio.sleep(1)
            await hang()
        return await patched("change")

    async def old(agent):
        return await asyncio.gather(slow(), step("second", asyncio.sleep, 0.1))

    assert await after_crash(old, old) == "[True, None]"


async def test_patch_is_true_outside_a_job(host):
    async def handler(agent):
        return await patched("change")

    assert await host.send_message(script(handler), ACTOR) == "True"
    assert await (await host.submit(script(handler), ACTOR)).result() == "True"


async def test_patch_inside_a_step_or_without_await_raises(host):
    async def handler(agent):
        await step("a", patched, "change")

    with pytest.raises(RuntimeError, match="call it between steps"):
        await (await host.submit(script(handler), ACTOR)).result()
    with pytest.raises(TypeError, match="await patched"):
        bool(patched("change"))
