"""Submissions, signals and calls need no ids of their own in a job."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest
from autogen_core import AgentId, TopicId

from tests.support.clusters import eventually
from tests.twins.records import MemoryRecordStore
from tests.unit.runtime.durable.steps.scripts import (
    ACTOR,
    SOLOIST,
    Actor,
    Soloist,
    after_a_wait,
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
    CallTimeoutError,
    JobNotFoundError,
    Retry,
    step,
    wait_for_job,
    wait_for_signal,
)
from zmqagents.runtime.calls.client import RpcClient
from zmqagents.runtime.durable.core.entries import EntryIndex
from zmqagents.runtime.durable.replay import operations, step_calls
from zmqagents.runtime.durable.retention import purge
from zmqagents.runtime.schema import OWNED

AGAIN = Retry(attempts=3, backoff_s=0)


async def pay(_):
    return await paid("payment")


async def decline(_):
    return await flaky("card")


async def test_child_without_an_id_is_submitted_once(host):
    async def parent(agent):
        children = [await agent.runtime.submit(script(pay), SOLOIST) for _ in range(2)]
        await wait_for_signal("go")
        return [await wait_for_job(child) for child in children]

    job = await signalled(host, parent)
    assert (await job.result(), await warnings_of(job)) == (repr(["'payment 1'", "'payment 2'"]), ())
    assert (calls["payment"], await job.steps()) == (2, [])


async def test_concurrent_submissions_are_matched_by_their_messages(host):
    async def one(agent, item, delay_s):
        await asyncio.sleep(delay_s)
        return item, await (await agent.runtime.submit(f"pay {item}", SOLOIST)).message()

    async def fan_out(agent):
        delays = (0, 0.02) if calls["twice"] == 1 else (0.02, 0)
        return await asyncio.gather(*map(partial(one, agent), "ab", delays))

    script(pay)
    assert await after_a_wait(host, fan_out) == ([("a", "pay a"), ("b", "pay b")],) * 2


async def test_other_message_gets_the_first_child_once_an_operator_keeps_that(host):
    async def parent(agent):
        child = await agent.runtime.submit(f"{script(pay)} {calls['parent']}", SOLOIST)
        await wait_for_signal("go")
        return await child.message()

    job = await signalled(host, parent)
    assert "the submit to soloist/1 has another message" in await why_blocked(job)
    await job.resume(changed="keep")
    assert await job.result() == "'pay 1'"


async def test_other_message_blocks_a_retry_although_nothing_has_followed(host):
    async def parent(agent):
        for item in "ab" if calls["parent"] == 1 else "cb":
            await agent.runtime.submit(f"{script(pay)} {item}", SOLOIST)
        await flaky("check")

    assert "has another message" in await why_blocked(await host.submit(script(parent), ACTOR, retry=AGAIN))
    assert sorted([await one.message() async for one in host.jobs(SOLOIST)]) == ["pay a", "pay b"]


async def read_parts(child):
    return [part async for part in child.parts()] or await child.result()


@pytest.mark.parametrize("wait", [wait_for_job, lambda child: child.result(), read_parts])
async def test_retry_gets_a_new_child_for_one_that_has_failed(host, wait):
    async def parent(agent):
        await wait(await agent.runtime.submit(script(pay), SOLOIST))
        return await wait(await agent.runtime.submit(script(decline), SOLOIST))

    job = await host.submit(script(parent), ACTOR, retry=AGAIN)
    assert (await job.result(), calls["payment"], await warnings_of(job)) == (repr("'card 2'"), 1, ())


async def test_retry_waits_for_the_same_child_after_a_timeout(host):
    async def slow(_):
        await gates["slow"].wait()

    async def parent(agent):
        child = await agent.runtime.submit(script(slow), SOLOIST)
        if calls["parent"] > 1:
            gates["slow"].set()
        await child.result(0.01 if calls["parent"] == 1 else None)

    await (await host.submit(script(parent), ACTOR, retry=AGAIN)).result()
    assert calls["slow"] == 1


async def test_retry_of_a_cancelled_parent_replaces_its_cancelled_child(host):
    async def parent(agent):
        return await wait_for_job(await agent.runtime.submit(script(pay), SOLOIST, in_s=600 * (not calls["retried"])))

    job = await host.submit(script(parent), ACTOR)
    await reach(job, "waiting")
    await job.cancel(children=True)
    calls["retried"] = 1
    await job.retry()
    assert await job.result() == repr("'payment 1'")


async def test_child_whose_end_is_in_the_journal_is_not_submitted_again(host):
    async def parent(agent):
        await wait_for_job(await agent.runtime.submit(script(pay), SOLOIST, job_id="pay"))
        await step("ship", flaky, "ship")

    job = await host.submit(script(parent), ACTOR)
    await reach(job, "failed")
    await host.forget(SOLOIST)
    await job.resume()
    await job.result()
    assert [one async for one in host.jobs(SOLOIST)] == []


async def test_signal_without_an_id_is_sent_once_and_its_failure_is_replayed(host):
    async def counting(_):
        return [await wait_for_signal("count") for _ in range(2)]

    counter = await host.submit(script(counting), SOLOIST)

    async def sender(agent):
        await counter.signal("count", "first")
        try:
            await agent.runtime.job(SOLOIST, "late").signal("count")
        except JobNotFoundError:
            await agent.runtime.submit("counting", SOLOIST, job_id="late")
            return "not found"

    assert await after_a_wait(host, sender) == ("not found", "not found")
    await counter.signal("count", "second")
    assert await counter.result() == repr(["first", "second"])


async def test_operation_beyond_the_limit_is_refused(host, monkeypatch):
    async def parent(agent):
        return [await (await agent.runtime.submit(script(pay), SOLOIST)).result() for _ in range(2)]

    monkeypatch.setattr(operations, "MAX_STEPS", 1)
    status = await reach(await host.submit(script(parent), ACTOR), "failed")
    assert (calls["payment"], "was not sent: a job can make 1 submits" in status.last_error) == (1, True)


@pytest.mark.parametrize(
    "effect",
    [
        lambda runtime: runtime.submit("pay", SOLOIST),
        lambda runtime: runtime.job(SOLOIST, "other").signal("release"),
        lambda runtime: runtime.remind(SOLOIST, "pay"),
        lambda runtime: runtime.cancel_reminder(SOLOIST, "idle"),
        lambda runtime: runtime.publish_message("pay", TopicId("refunds", "1")),
    ],
)
async def test_suspension_has_no_effect(host, effect):
    async def parent(agent):
        try:
            await wait_for_signal("go")
        except asyncio.CancelledError:
            with pytest.raises(asyncio.CancelledError):
                await effect(agent.runtime)
            calls["refused"] += 1
            raise

    await (await signalled(host, parent)).result()
    assert calls["refused"] == 1


# -- calls in steps


async def test_call_is_applied_once_when_its_step_is_cut_off(start_host, kill):
    async def take(agent):
        agent.notes.append("taken")
        return len(agent.notes)

    async def order(agent):
        async def reserving():
            count = await agent.send_message(script(take), SOLOIST)
            await gates["crash"].wait()
            return count

        return await step("reserve", reserving)

    await start_host(Soloist)
    first = await start_host(Actor, drain_timeout_s=0)
    job = await first.submit(script(order), ACTOR)
    await eventually(lambda: "crash" in gates)
    kill(first)
    gates["crash"].set()
    assert await (await start_host(Actor)).job(ACTOR, job.id).result() == repr("1")


@pytest.mark.parametrize(
    ("is_skipped", "text"), [(False, "Build the message in an earlier step"), (True, "has not reached step 'pay'")]
)
async def test_step_that_is_cut_off_and_does_not_repeat_its_call_is_blocked(start_host, kill, is_skipped, text):
    async def order(agent):
        async def paying():
            await agent.send_message(f"{script(pay)} {await paid('time')}", SOLOIST)
            await gates["crash"].wait()

        if calls["order"] == 1 or not is_skipped:
            await step("pay", paying)

    await start_host(Soloist)
    first = await start_host(Actor, drain_timeout_s=0)
    job = await first.submit(script(order), ACTOR)
    await eventually(lambda: "crash" in gates)
    kill(first)
    gates["crash"].set()
    assert text in await why_blocked((await start_host(Actor)).job(ACTOR, job.id))
    assert calls["payment"] == 1


@pytest.fixture
def losing_responses(monkeypatch):
    """The first call of a step is handled, but times out."""
    call = RpcClient.call

    async def losing(self, request):
        response = await call(self, request)
        if await paid("response") == "response 1":
            raise CallTimeoutError("it did not respond")
        return response

    monkeypatch.setattr(RpcClient, "call", losing)


@pytest.mark.usefixtures("losing_responses")
@pytest.mark.parametrize("is_late", [False, True])
async def test_call_keeps_its_id_after_a_timeout(host, monkeypatch, is_late):
    async def order(agent):
        return await step.options(retry=Retry(backoff_s=0.01))("pay", agent.send_message, script(pay), SOLOIST)

    if is_late:
        monkeypatch.setattr(step_calls, "OUTCOMES_KEPT_S", 0)
    job = await host.submit(script(order), ACTOR)
    if is_late:
        assert "would apply it twice" in await why_blocked(job)
        await job.resume(changed="run")
    assert await job.result() == repr("'payment 1'")


@pytest.mark.parametrize("is_remote", [False, True])
async def test_call_gets_a_new_id_once_its_callee_has_raised_or_responded(start_host, is_remote):
    async def poll(agent):
        if await agent.send_message(script(decline), SOLOIST) != "'card 3'":
            raise LookupError("not yet")

    async def order(agent):
        await step("poll", poll, agent)

    await start_host(Soloist if is_remote else Actor)
    host = await start_host(*([Actor] if is_remote else [Actor, Soloist]))
    await (await host.submit(script(order), ACTOR, retry=AGAIN)).result()
    assert calls["card"] == 3


async def test_equal_calls_of_one_step_and_of_other_jobs_are_all_applied(host):
    async def twice(agent):
        return [await agent.send_message(script(pay), SOLOIST) for _ in range(2)]

    async def order(agent):
        await step("pay", twice, agent)

    for key in "12":
        await (await host.submit(script(order), AgentId("actor", key), job_id="same")).result()
    assert calls["payment"] == 4


@pytest.mark.usefixtures("losing_responses")
async def test_step_that_repeats_a_lost_call_with_another_message_is_blocked(host):
    async def order(agent):
        async def paying():
            return await agent.send_message(f"{script(pay)} {await paid('time')}", SOLOIST)

        return await step.options(retry=Retry(backoff_s=0.01))("pay", paying)

    assert "Build the message in an earlier step" in await why_blocked(await host.submit(script(order), ACTOR))


async def test_task_that_a_failed_attempt_leaves_behind_submits_once(host):
    left_behind = []

    async def parent(agent):
        async def submit():
            await asyncio.sleep(0.01)
            return await agent.runtime.submit(script(pay), SOLOIST)

        left_behind.append(asyncio.ensure_future(submit()))
        await flaky("check")
        await left_behind[-1]

    await (await host.submit(script(parent), ACTOR, retry=AGAIN)).result()
    first, second = await asyncio.gather(*left_behind)
    assert first.id == second.id


@pytest.mark.parametrize("state", ["failed", "succeeded"])
async def test_child_is_retained_while_its_parent_can_run_again(host, data, state):
    async def parent(agent):
        await (await agent.runtime.submit(script(pay), SOLOIST, retention_s=0.001)).result()
        await flaky("ship", int(state == "failed"))

    job = await host.submit(script(parent), ACTOR)
    status = await reach(job, state)
    await purge(MemoryRecordStore(data), OWNED, int(status.finished.timestamp() * 1_000) + 3_600_000)
    assert len([key for key in data.table("message/") if key.startswith("message/soloist")]) == (state == "failed")


@pytest.mark.parametrize("has_waited", [False, True])
async def test_concurrent_submissions_do_not_search_each_others_entries(host, monkeypatch, has_waited):
    searched, directly_in = [], EntryIndex.directly_in

    def counting(entries, path):
        found = list(directly_in(entries, path))
        searched.extend(found)
        return found

    async def parent(agent):
        if has_waited:
            await wait_for_signal("go")
        return len(await asyncio.gather(*(agent.runtime.submit(script(pay), SOLOIST) for _ in range(50))))

    monkeypatch.setattr(EntryIndex, "directly_in", counting)
    job = await signalled(host, parent) if has_waited else await host.submit(script(parent), ACTOR)
    assert await job.result() == "50"
    assert len(searched) < 10 * 50
