"""A job and the state of its agent: steps that commit it, and changes that a replay gets wrong."""

from __future__ import annotations

import asyncio

import pytest
from autogen_core import AgentId

from tests.support.clusters import eventually, within
from tests.support.internals import lifecycle_of
from tests.twins.records import MemoryRecordStore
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
    signalled,
    warnings_of,
)
from tests.unit.runtime.durable.workers import gates
from zmqagents import (
    Retry,
    SerializationError,
    persistent,
    step,
    wait_for_signal,
)
from zmqagents.errors import StoreError

commit = step.options(commit=True)
both_agents = pytest.mark.parametrize("agent", [ACTOR, SOLOIST], ids=["shared", "per_agent=1"])


def draw(agent):
    agent.notes.append(len(agent.notes) + 1)
    return agent.notes[-1]


async def notes_of(runtime, agent):
    return (await runtime.agent_save_state(agent))["notes"]


async def invoice(agent):
    number = await commit("number", draw, agent)
    await wait_for_signal("go")
    return number


@both_agents
async def test_waiting_jobs_draw_numbers_of_their_own(host, agent):
    jobs = [await host.submit(script(invoice), agent) for _ in range(3)]
    for job in jobs:
        await reach(job, "waiting")
    assert await notes_of(host, agent) == [1, 2, 3]
    for job in reversed(jobs):
        await job.signal("go")
    outcomes = [(await job.result(), await warnings_of(job)) for job in jobs]
    assert sorted(outcomes) == [("1", ()), ("2", ()), ("3", ())]
    assert await notes_of(host, agent) == [1, 2, 3]


@both_agents
async def test_commit_outlives_a_crash_and_a_failure(start_host, kill, agent):
    async def failing(agent):
        await commit("number", draw, agent)
        await step("slow", gates["slow"].wait)
        raise ValueError("no")

    first = await start_host(Actor, Soloist, drain_timeout_s=0)
    job = await first.submit(script(failing), agent)
    await eventually(lambda: "slow" in gates)
    kill(first)
    gates["slow"].set()
    second = await start_host(Actor, Soloist)
    assert await warnings_of(second.job(agent, job.id)) == ()
    assert await notes_of(second, agent) == [1]


@both_agents
@pytest.mark.parametrize("is_applied", [False, True])
async def test_commit_that_the_store_fails_is_made_once(host, monkeypatch, agent, is_applied):
    transact = MemoryRecordStore.transact

    async def failing_once(self, transactions):
        if any(one.changes and one.writes for one in transactions) and await paid("commit") == "commit 1":
            if is_applied:
                await transact(self, transactions)
            raise StoreError("the connection broke")
        return await transact(self, transactions)

    async def drawing(agent):
        return await commit("number", draw, agent)

    monkeypatch.setattr(MemoryRecordStore, "transact", failing_once)
    assert await (await host.submit(script(drawing), agent)).result() == "1"
    assert (await notes_of(host, agent), calls["drawing"]) == ([1], 2)


@both_agents
@pytest.mark.parametrize(
    ("ending", "error"),
    [
        (lambda _: 1 / 0, ZeroDivisionError),
        (lambda _: object(), SerializationError),
        (lambda agent: agent.notes.append(object()), SerializationError),
        (lambda _: asyncio.sleep(0), TypeError),
    ],
    ids=["raises", "unstorable result", "unstorable state", "async"],
)
async def test_step_that_fails_restores_the_same_instance(host, agent, ending, error):
    async def trying(agent):
        await commit("first", draw, agent)
        with pytest.raises(error):
            await commit("second", lambda: draw(agent) and ending(agent))
        return await commit("third", draw, agent)

    assert await (await host.submit(script(trying), agent)).result() == "2"
    assert calls["trying"] == 1


@both_agents
async def test_cleanup_can_commit(host, agent):
    async def reserving(agent):
        await commit("reserve", draw, agent)
        try:
            await wait_for_signal("go")
        except asyncio.CancelledError:
            await commit("release", agent.notes.clear)
            await step("report", paid, "report")
            raise

    job = await host.submit(script(reserving), agent)
    await reach(job, "waiting")
    await job.cancel()
    await eventually(lambda: calls["report"])
    assert await notes_of(host, agent) == []


async def test_commit_is_refused_with_other_changes_under_the_lock(host):
    async def mixing(agent):
        agent.notes.append("outside")
        await commit("number", draw, agent)

    with pytest.raises(RuntimeError, match="would also commit this attempt's changes to 'notes'"):
        await (await host.submit(script(mixing), SOLOIST)).result()
    assert await notes_of(host, SOLOIST) == []


async def test_commit_is_refused_outside_a_job_and_without_persistence(start_host):
    host = await start_host(Actor, persistent(False)(type("Transient", (Actor,), {})))
    with pytest.raises(RuntimeError, match="outside the handler of a job"):
        await host.send_message(script(invoice), ACTOR)
    with pytest.raises(RuntimeError, match="needs a persisted agent"):
        await (await host.submit("invoice", AgentId("transient", "1"))).result()
    with pytest.raises(ValueError, match="timeout_s"):
        step.options(commit=True, timeout_s=1)


# -- changes without commit=True


@pytest.mark.parametrize("is_concurrent", [False, True])
async def test_change_in_a_step_that_is_rolled_back_gets_a_warning(host, is_concurrent):
    async def careless(agent):
        drawing = step("number", draw, agent)
        await (
            asyncio.gather(drawing, step("other", agent.send_message, script(noop), ACTOR))
            if is_concurrent
            else drawing
        )
        await wait_for_signal("go")

    [warning] = await warnings_of(await signalled(host, careless, SOLOIST))
    assert "step 'number' has changed 'notes' of the agent's state, but that was lost" in warning


async def noop(_):
    pass


@pytest.mark.parametrize("in_task", [False, True])
async def test_change_that_a_replay_repeats_gets_a_warning(host, in_task):
    async def change(agent):
        draw(agent)
        await step("send", paid, "send")

    async def careless(agent):
        await (asyncio.ensure_future(change(agent)) if in_task else change(agent))
        await wait_for_signal("go")

    [warning] = await warnings_of(await signalled(host, careless))
    assert "the replay has changed 'notes' of the agent's state again" in warning


async def test_change_after_the_last_step_of_an_attempt_that_is_retried_gets_a_warning(host):
    async def careless(agent):
        agent.notes.append(await step("ask", paid, "ask"))
        await flaky("check")

    [warning] = await warnings_of(await host.submit(script(careless), ACTOR, retry=Retry(backoff_s=0)))
    assert "has committed changes to the agent's state, which its replay makes again" in warning


async def test_changes_of_neighbours_and_changes_at_the_end_get_no_warning(host):
    async def neighbour(agent):
        draw(agent)

    async def careful(agent):
        await step("call", agent.send_message, script(neighbour), ACTOR)
        await asyncio.sleep(0.02)
        await wait_for_signal("go")
        agent.notes.append("done")

    job = await signalled(host, careful)
    while (await job.status()).state != "succeeded":
        await host.send_message("neighbour", ACTOR)
    assert await warnings_of(job) == ()


@pytest.mark.parametrize(("change", "finisher"), [("none", "new"), ("committed", "new"), ("uncommitted", "old")])
async def test_job_without_a_lock_is_handed_over_only_if_it_has_left_no_change(start_host, change, finisher):
    async def debit(agent):
        if change != "none":
            await commit("debit", draw, agent) if change == "committed" else draw(agent)
        await step("transfer", gates["transfer"].wait)
        await step("receipt", paid, "receipt")
        return agent.runtime.config.instance_id

    old = await start_host(Actor, drain_timeout_s=3_600, instance_id="old")
    await old.submit(script(debit), ACTOR, job_id="1")
    await eventually(lambda: "transfer" in gates)
    new = await start_host(Actor, instance_id="new")
    await old.wait_for_agents("actor", 2)
    stopping = asyncio.ensure_future(old.stop())
    await eventually(lambda: lifecycle_of(old).running.durable.executor._closed)
    gates["transfer"].set()
    await within(stopping)
    assert await new.job(ACTOR, "1").result() == repr(finisher)
    assert await notes_of(new, ACTOR) == ([] if change == "none" else [1])


async def test_change_after_a_timeout_that_a_late_signal_undoes_gets_a_warning(host):
    async def expiring(agent):
        try:
            return await wait_for_signal("answer", timeout_s=0)
        except TimeoutError:
            agent.notes.append("expired")
            await gates["late"].wait()

    job = await host.submit(script(expiring), ACTOR)
    await eventually(lambda: "late" in gates)
    await job.signal("answer", "yes")
    gates["late"].set()
    assert "'notes' of the agent's state was changed after a timeout" in (await warnings_of(job))[0]


async def test_state_that_could_not_be_observed_once_hides_no_change_of_another_agent(host):
    async def unstorable_meanwhile(agent):
        agent.notes.append(object())
        await step("look", len, agent.notes)
        agent.notes.clear()

    async def careless(agent):
        await step("number", draw, agent)
        await wait_for_signal("go")

    await (await host.submit(script(unstorable_meanwhile), AgentId("soloist", "other"))).result()
    assert await warnings_of(await signalled(host, careless, SOLOIST))
