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
    why_blocked,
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


async def draw_slowly(agent):
    await asyncio.sleep(0.01)
    return draw(agent)


async def draw_and_fail(agent, failures=1):
    draw(agent)
    await flaky("check", failures)


async def noop(_):
    pass


DRAWS = {
    "sync": lambda agent: step("number", draw, agent),
    "async": lambda agent: step("number", draw_slowly, agent),
    "nested": lambda agent: step("outer", step, "number", draw, agent),
    "concurrent": lambda agent: asyncio.gather(
        step("number", draw_slowly, agent), step("other", agent.send_message, script(noop), AgentId("actor", "other"))
    ),
}


@both_agents
@pytest.mark.parametrize("form", DRAWS)
@pytest.mark.parametrize("ending", ["wait", "crash"])
async def test_change_of_a_step_is_committed_with_it(start_host, kill, agent, form, ending):
    async def drawing(agent):
        await DRAWS[form](agent)
        await (wait_for_signal("go") if ending == "wait" else step("slow", gates["slow"].wait))

    host = await start_host(Actor, Soloist, drain_timeout_s=0)
    if ending == "wait":
        job = await signalled(host, drawing, agent)
    else:
        job = await host.submit(script(drawing), agent)
        await eventually(lambda: "slow" in gates)
        kill(host)
        gates["slow"].set()
        host = await start_host(Actor, Soloist)
    await host.job(agent, job.id).result()
    assert await notes_of(host, agent) == [1]


@both_agents
async def test_failed_job_keeps_the_changes_of_its_steps_and_says_so(host, agent):
    async def failing(agent):
        await step("number", draw, agent)
        raise ValueError("no")

    job = await host.submit(script(failing), agent, retry=Retry(attempts=2, backoff_s=0))
    error = (await reach(job, "failed")).last_error
    assert error == "ValueError: no. The agent's state keeps the changes of step 'number' to 'notes'"
    assert await notes_of(host, agent) == [1]


@both_agents
async def test_change_of_a_failed_step_stands_once_the_job_goes_on(host, agent):
    async def going_on(agent):
        with pytest.raises(ConnectionError):
            await step("number", draw_and_fail, agent)
        await wait_for_signal("go")

    await (await signalled(host, going_on, agent)).result()
    assert (await notes_of(host, agent), calls["check"]) == ([1], 1)


@both_agents
async def test_change_of_a_failed_step_is_rolled_back_before_it_runs_again(host, agent):
    job = await host.submit(script(lambda one: step("number", draw_and_fail, one)), agent, retry=Retry(backoff_s=0))
    await job.result()
    assert (await notes_of(host, agent), calls["check"]) == ([1], 2)


@pytest.mark.parametrize("in_task", [False, True])
@pytest.mark.parametrize(("changed", "notes"), [("keep", [1]), ("run", [1, 2])])
async def test_change_that_a_replay_repeats_is_undone_and_blocks_the_job(host, in_task, changed, notes):
    async def change(agent):
        draw(agent)
        await step("send", paid, "send")

    async def careless(agent):
        await (asyncio.ensure_future(change(agent)) if in_task else change(agent))
        await wait_for_signal("go")

    job = await signalled(host, careless)
    assert "the replay would change 'notes' of the agent's state again" in await why_blocked(job)
    assert await notes_of(host, ACTOR) == [1]
    await job.resume(changed=changed)
    await job.result()
    assert await notes_of(host, ACTOR) == notes


async def test_blocked_replay_leaves_no_change(host):
    async def careless(agent):
        if calls["careless"] > 1:
            draw(agent)
        await step("ask", str, calls["careless"])
        await wait_for_signal("go")

    await why_blocked(await signalled(host, careless))
    assert await notes_of(host, ACTOR) == []


async def test_change_that_a_step_has_committed_with_its_own_is_not_repeated_under_the_lock(host):
    async def mixing(agent):
        agent.notes.append("outside")
        await step("number", draw, agent)
        await wait_for_signal("go")

    assert "would change 'notes'" in await why_blocked(await signalled(host, mixing, SOLOIST))
    assert await notes_of(host, SOLOIST) == ["outside", 2]


async def test_change_after_the_last_such_step_is_made_again_under_the_lock(host):
    async def mixing(agent):
        await step("number", draw, agent)
        agent.notes.append("outside")
        await wait_for_signal("go")

    await (await signalled(host, mixing, SOLOIST)).result()
    assert await notes_of(host, SOLOIST) == [1, "outside"]


async def test_changes_of_a_failed_attempt_are_rolled_back_before_its_retry(host):
    async def careless(agent):
        agent.notes.append("begun")
        agent.notes.append(await step("ask", paid, "ask"))
        await flaky("check", 2)

    await (await host.submit(script(careless), ACTOR, retry=Retry(backoff_s=0))).result()
    assert await notes_of(host, ACTOR) == ["begun", "ask 1"]


async def test_change_of_a_finally_block_at_a_suspension_is_undone(host):
    async def closing(agent):
        try:
            await wait_for_signal("go")
        finally:
            agent.notes.append("closed")

    await (await signalled(host, closing)).result()
    assert await notes_of(host, ACTOR) == ["closed"]


async def test_time_that_save_state_adds_is_no_change(start_host):
    class Stamped(Actor):
        async def save_state(self):
            return {"notes": self.notes, "saved": await paid("save")}

    host = await start_host(Stamped)
    assert await (await signalled(host, invoice, AgentId("stamped", "1"))).result() == "1"


async def test_changes_of_neighbours_and_changes_at_the_end_block_nothing(host):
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


async def test_change_after_a_timeout_is_undone_with_it_by_a_late_signal(host):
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
    assert (await job.result(), await notes_of(host, ACTOR)) == ("'yes'", [])


async def test_state_that_could_not_be_observed_once_hides_no_change_of_another_agent(host):
    async def unstorable_meanwhile(agent):
        agent.notes.append(object())
        await step("look", len, agent.notes)
        agent.notes.clear()

    async def careless(agent):
        await step("number", draw, agent)
        await wait_for_signal("go")

    await (await host.submit(script(unstorable_meanwhile), AgentId("soloist", "other"))).result()
    await (await signalled(host, careless, SOLOIST)).result()
    assert await notes_of(host, SOLOIST) == [1]
