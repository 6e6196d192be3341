"""Code without a job's patch doesn't run the steps that the patch has replaced."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest
from autogen_core import AgentId
from langgraph.graph import START, MessagesState, StateGraph

from tests.support.clusters import DEADLINE_S, eventually, joined_peers
from tests.unit.runtime.durable.steps.scripts import (
    ACTOR,
    SOLOIST,
    Actor,
    Soloist,
    calls,
    flaky,
    paid,
    reach,
    script,
    scripts,
)
from zmqagents import JobError, Retry, conversations, patched, placement, step, wait_for_signal

ERROR = (
    "blocked: the patch 'billing' has replaced step 'charge' in this job, but its worker's code would run that step:"
    " deploy code that has the patched() call"
)


def run(name):
    return step(name, paid, name)


async def new(agent):
    await run("pay" if await patched("billing", replaces=["charge"]) else "charge")
    await wait_for_signal("go")
    return await run("ship")


async def old(agent):
    await run("charge")
    await wait_for_signal("go")
    return await run("ship")


async def blocked(job):
    """Wait for the job to be blocked, and return its status."""

    async def poll():
        while (status := await job.status()).last_error != ERROR:  # noqa: ASYNC110 - as a user would
            await asyncio.sleep(0.005)
        return status

    return await asyncio.wait_for(poll(), DEADLINE_S)


async def after_deploy(host, before, after, agent=ACTOR):
    scripts["order"] = before
    job = await host.submit("order", agent)
    await reach(job, "waiting")
    scripts["order"] = after
    await job.signal("go")
    return job


@pytest.fixture
def roll_forward(host, start_host):
    """Replaces the host by one with the given code, and returns the job's handle there."""

    async def deploy(job, code=new):
        await host.close()
        scripts["order"] = code
        return (await start_host(Actor, Soloist)).job(job.agent, job.id)

    return deploy


async def in_a_step(agent):
    await step.options(added=True)("checkout", old, agent)


async def in_a_loop(agent):
    await asyncio.gather(*(run("charge") for _ in range(3)))


async def with_retries(agent):
    await step.options(retry=Retry(backoff_s=0.01), timeout_s=1)("charge", paid, "charge")


async def under_a_timeout(agent):
    try:
        await asyncio.wait_for(run("charge"), 0.001)
    except TimeoutError:
        await run("refund")


async def under_a_timeout_in_its_own_task(agent):  # like asyncio.timeout and wait_for
    timer = asyncio.get_running_loop().call_later(0.001, asyncio.current_task().cancel)
    try:
        await run("charge")
    except asyncio.CancelledError:
        await run("refund")
    finally:
        timer.cancel()


async def compensating(agent):
    try:
        await run("charge")
    except BaseException:
        await run("refund")
        raise


async def swallowing(agent):
    with suppress(BaseException):
        await run("charge")


async def beside_a_failure(agent):
    async def fail():
        await asyncio.sleep(0)
        raise ValueError

    await asyncio.gather(run("charge"), fail())


@pytest.mark.parametrize(
    "code",
    [
        old,
        in_a_step,
        in_a_loop,
        with_retries,
        under_a_timeout,
        under_a_timeout_in_its_own_task,
        compensating,
        swallowing,
        beside_a_failure,
    ],
)
async def test_job_is_blocked_until_the_new_code_is_back(host, roll_forward, code):
    job = await after_deploy(host, new, code)

    status = await blocked(job)
    assert (status.state, status.attempts) == ("queued", 0)

    job = await roll_forward(job)
    assert await job.result() == "'ship 1'"
    assert (calls["pay"], calls["charge"], calls["refund"]) == (1, 0, 0)
    assert not (await job.status()).warnings


async def test_changes_of_the_blocked_attempt_are_rolled_back(host):
    async def changing(agent):
        agent.notes.append("before")
        try:
            await run("charge")
        finally:
            agent.notes.append("finally")

    await blocked(await after_deploy(host, new, changing, SOLOIST))
    assert await host.agent_save_state(SOLOIST) == {"notes": []}


async def test_running_step_finishes_before_the_job_is_blocked_and_no_other_begins(host):
    async def mail():
        await step.options(added=True)("mail", asyncio.sleep, 0.2)
        await run("archive")

    async def concurrent(agent):
        await asyncio.gather(mail(), run("charge"))

    job = await after_deploy(host, new, concurrent)

    await blocked(job)
    assert [one.name for one in await job.steps()] == ["pay", "mail"]


async def test_decision_is_stored_before_the_first_step_of_the_new_branch(host, start_host, kill):
    async def hang():
        calls["pay"] += 1
        await asyncio.Event().wait()

    async def cut_off(agent):
        await patched("billing", replaces=["charge"])
        await step("pay", hang)

    job = await host.submit(script(cut_off), ACTOR)
    await eventually(lambda: calls["pay"])
    kill(host)
    scripts["cut_off"] = old

    await blocked((await start_host(Actor)).job(ACTOR, job.id))
    assert calls["charge"] == 0


async def test_clean_up_waits_for_the_new_code(host, roll_forward):
    async def undoing(agent):
        try:
            await new(agent)
        except asyncio.CancelledError:
            await run("pay back")
            raise

    scripts["order"] = undoing
    job = await host.submit("order", ACTOR)
    await reach(job, "waiting")
    scripts["order"] = compensating
    await job.cancel()
    await blocked(job)

    await roll_forward(job, undoing)
    await eventually(lambda: calls["pay back"])
    assert (calls["charge"], calls["refund"]) == (0, 0)


@pytest.mark.parametrize("action", ["retry", "resume"])
async def test_failed_job_is_blocked_when_it_is_run_again(host, action):
    async def failing(agent):
        await patched("billing", replaces=["charge"])
        await run("pay")
        await step("ship", flaky, "ship")

    job = await host.submit(script(failing), ACTOR, retry=Retry(attempts=1))
    await reach(job, "failed")
    scripts["failing"] = old
    await getattr(job, action)()
    await blocked(job)


async def test_names_that_a_later_deploy_adds_are_stored(host):
    async def without_names(agent):
        await patched("billing")
        await run("pay")
        await wait_for_signal("go")

    async def with_names(agent):
        await new(agent)
        await wait_for_signal("end")

    job = await after_deploy(host, without_names, with_names)
    await eventually(lambda: calls["ship"])
    await reach(job, "waiting")
    scripts["order"] = old
    await job.signal("end")
    await blocked(job)


async def test_job_that_took_the_old_branch_runs_on_the_old_code(host):
    async def charging_last(agent):
        await wait_for_signal("go")
        await wait_for_signal("end")
        return await run("charge")

    async def guarded(agent):
        calls["decisions", await patched("billing", replaces=["charge"])] += 1
        await charging_last(agent)

    job = await after_deploy(host, charging_last, guarded)
    await eventually(lambda: calls["decisions", False])
    await reach(job, "waiting")
    scripts["order"] = charging_last
    await job.signal("end")
    assert await job.result() == "'charge 1'"


async def test_deleted_guard_blocks_nothing_and_a_stored_step_of_that_name_replays(host):
    async def guarded(agent):
        await run("charge")
        await new(agent)

    async def unguarded(agent):
        return [await run("charge"), await run("pay"), await wait_for_signal("go")]

    assert await (await after_deploy(host, guarded, unguarded)).result() == "['charge 1', 'pay 1', None]"


async def test_new_code_may_use_the_name_after_the_guard(host):
    async def tipping(agent):
        await new(agent)
        return await run("charge")

    assert await (await after_deploy(host, tipping, tipping)).result() == "'charge 1'"


async def test_step_of_that_name_runs_once_another_task_has_reached_the_guard(host):
    async def billing(agent):
        await run("fraud")
        await new(agent)

    async def concurrent(agent):
        return (await asyncio.gather(run("charge"), billing(agent)))[0]

    assert await (await after_deploy(host, billing, concurrent)).result() == "'charge 1'"


@pytest.mark.parametrize("policy", ["least_loaded", "local_first"])
async def test_job_without_a_home_finds_the_host_with_the_new_code(start_host, policy):
    hosts = [await start_host(placement(policy)(type("Shop", (Actor,), {}))) for _ in range(3)]
    await eventually(lambda: all(joined_peers(one) == 2 for one in hosts))
    new_hosts = list(hosts)
    scripts["order"] = lambda agent: new(agent) if agent.runtime in new_hosts else old(agent)
    jobs = [await hosts[0].submit("order", AgentId("shop", str(key))) for key in range(12)]
    for job in jobs:
        await reach(job, "waiting")
    del new_hosts[1:]

    for job in jobs:
        await job.signal("go")
    await asyncio.gather(*(job.result() for job in jobs))
    assert (calls["pay"], calls["charge"], calls["ship"]) == (12, 0, 12)


async def test_each_old_host_replays_an_offered_job_once(start_host):
    hosts = [await start_host(placement("least_loaded")(type("Shop", (Actor,), {}))) for _ in range(3)]
    await eventually(lambda: all(joined_peers(one) == 2 for one in hosts))
    replays = []

    async def counted(agent):
        replays.append(agent.runtime)
        await old(agent)

    job = await after_deploy(hosts[0], new, counted, AgentId("shop", "1"))

    await eventually(lambda: len(replays) >= 3)
    await blocked(job)
    assert set(replays[:3]) == set(hosts)
    assert calls["charge"] == 0


@pytest.mark.parametrize("replaces", ["charge", None, [1], iter(["charge"])], ids=["str", "none", "int", "iterator"])
async def test_replaces_must_be_a_list_of_names(replaces):
    with pytest.raises(TypeError, match=r"write a list of step names, such as \['charge'\]"):
        await patched("billing", replaces=replaces)


async def test_second_guard_returns_new_jobs_to_the_old_branch(host):
    async def undone(agent):
        is_new = await patched("billing", replaces=["charge"]) and not await patched("undo", replaces=["pay"])
        await run("pay" if is_new else "charge")
        await wait_for_signal("go")

    await (await after_deploy(host, new, undone)).result()
    assert (calls["pay"], calls["charge"]) == (1, 0)
    await (await after_deploy(host, undone, undone)).result()
    assert (calls["pay"], calls["charge"]) == (1, 1)


async def test_redo_does_not_wait_for_a_blocked_clean_up(host):
    job = await after_deploy(host, new, old)
    await blocked(job)
    await job.cancel()
    with pytest.raises(JobError, match="its clean-up is blocked: the patch 'billing'"):
        await job.retry(from_step="pay", force=True)


@pytest.mark.slow
async def test_turn_is_blocked_before_its_node_runs_a_replaced_step(host):
    async def options(turn):
        if not calls["model"]:
            await patched("billing", replaces=["charge"])
        return {}

    async def bill(state):
        await run("charge" if calls["model"] else "pay")
        await flaky("model")

    graph = StateGraph(MessagesState).add_node(bill).add_edge(START, "bill").compile()
    await conversations.host(host, graph, name="shop", options=options)
    turn = await conversations.Conversation(host, "shop", "ann").submit("Go", retry=Retry(backoff_s=0))

    await blocked(await turn.job())
    assert (calls["pay"], calls["charge"]) == (1, 0)
