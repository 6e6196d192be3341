"""What ``retry(from_step=)`` runs again, what it keeps, and when it asks for ``force``."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from tests.support.clusters import eventually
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
    warnings_of,
)
from zmqagents import (
    JobError,
    JobFailedError,
    Retry,
    durable_sleep,
    patched,
    step,
    wait_for_job,
    wait_for_signal,
)
from zmqagents.runtime.durable.core.entries import FromStep
from zmqagents.runtime.durable.jobs.server import RETRY_JOB, JobRequest
from zmqagents.runtime.durable.scheduler.scheduler import Scheduler


async def ended(runtime, function, agent=ACTOR, signals=(), **options):
    """A job that has got the signals, as pairs of a name and a value, and has ended in any way."""
    job = await runtime.submit(script(function), agent, **options)
    for name, value in signals:
        await job.signal(name, value)
    with suppress(Exception):
        await job.result()
    return job


async def redone(job, from_step, *, force=True):
    """The result of a redo, which must cause no warning."""
    assert await job.retry(from_step=from_step, force=force)
    result = await job.result()
    assert await warnings_of(job) == ()
    return result


def rejecting(summary):
    if summary.endswith(" 1"):
        raise ValueError(f"{summary} is nonsense")
    return summary


async def report(_):
    charge = await step("charge", paid, "charge")
    summary = await step("summarize", paid, "summarize")
    await step("format", paid, "format")
    return charge, await step("publish", rejecting, summary)


@pytest.mark.parametrize("agent", [ACTOR, SOLOIST])
@pytest.mark.parametrize("always_replay", [False, True])
async def test_failed_job_repeats_the_step_and_its_successors_only(start_host, agent, always_replay):
    job = await ended(await start_host(Actor, Soloist, always_replay=always_replay), report, agent)
    assert await redone(job, "summarize", force=False) == repr(("charge 1", "summarize 2"))
    assert (calls["charge"], calls["format"]) == (1, 2)
    assert [one.name for one in await job.steps()] == ["charge", "summarize", "format", "publish"]


async def test_succeeded_job_needs_force_and_gets_a_new_result(host):
    job = await ended(host, report)
    await redone(job, "summarize")
    with pytest.raises(JobError, match=r"needs force=True .* it has succeeded"):
        await job.retry(from_step="summarize")
    assert await job.result() == repr(("charge 1", "summarize 2"))
    assert await redone(job, "summarize") == repr(("charge 1", "summarize 3"))


async def test_job_that_fails_when_redone_does_not_return_its_old_result(host):
    async def worse(_):
        if await step("draft", paid, "draft") == "draft 2":
            raise ValueError("worse")

    job = await ended(host, worse)
    assert await job.retry(from_step="draft", force=True)
    with pytest.raises(ValueError, match="worse"):
        await job.result()


async def test_unfinished_job_is_left_alone(host):
    async def waiting(_):
        await step("draft", paid, "draft")
        await wait_for_signal("go")

    job = await host.submit(script(waiting), ACTOR)
    await reach(job, "waiting")
    assert await job.retry(from_step="draft", force=True) is False
    assert len(await job.steps()) == 1


@pytest.mark.parametrize("from_step", ["sumarize", ("charge", 2), "outer/inner", "inner", "pause"])
async def test_name_of_no_outermost_step_is_refused_with_the_choices(host, from_step):
    async def nested(_):
        await step("charge", paid, "charge")
        await step("outer", step, "inner", paid, "inner")
        await durable_sleep("pause", 0)

    job = await ended(host, nested)
    with pytest.raises(JobError, match=r"no outermost step .*; it has (charge, outer|outer, charge)$"):
        await job.retry(from_step=from_step, force=True)
    assert (await job.status()).state == "succeeded"


@pytest.mark.parametrize("from_step", [2, ("search", 0), ("search", "2"), ("search",), b"search"])
async def test_malformed_step_is_a_type_error(host, from_step):
    with pytest.raises(TypeError, match=r"from_step=.*\('search', 2\)"):
        await host.job(ACTOR, "any").retry(from_step=from_step)


@pytest.mark.parametrize(
    ("from_step", "numbers"), [("search", [4, 5, 6]), (("search", 2), [1, 4, 5]), ("search#3", [1, 2, 4])]
)
async def test_repeated_name_is_chosen_by_its_count(host, from_step, numbers):
    async def searches(_):
        return [await step("search", paid, "search") for _ in range(3)]

    assert await redone(await ended(host, searches), from_step) == repr([f"search {number}" for number in numbers])


async def test_steps_inside_the_step_run_again(host):
    async def nested(_):
        return await step("outer", step, "inner", paid, "inner")

    assert await redone(await ended(host, nested), "outer") == "'inner 2'"


async def test_call_in_the_step_gets_a_new_response_from_a_persisted_agent(host):
    async def delegating(agent):
        return await step("ask", agent.send_message, script(expert), SOLOIST)

    async def expert(_):
        return await paid("opinion")

    assert await redone(await ended(host, delegating), "ask") == repr("'opinion 2'")


# -- waits and signals


async def reviewed(_):
    order = await wait_for_signal("order")
    await durable_sleep("pause", 0.01)
    draft = await step("draft", paid, "draft")
    return order, draft, await wait_for_signal("review")


async def test_earlier_waits_keep_their_signals_and_later_ones_need_new_ones(host):
    signals = [("review", "old"), ("review", "unread"), ("order", "tea"), ("order", "coffee")]
    job = await ended(host, reviewed, signals=signals)
    for number in (2, 3):
        assert await job.retry(from_step="draft", force=True)
        await reach(job, "waiting")
        await job.signal("review", number, signal_id="same")
        assert await job.result() == repr(("tea", f"draft {number}", number))


async def test_plain_retry_after_a_redo_still_starts_over_at_the_first_wait(host):
    async def doomed(_):
        await step("charge", paid, "charge")
        calls[await wait_for_signal("order")] += 1
        await step("draft", paid, "draft")
        raise ValueError

    job = await ended(host, doomed, signals=[("order", "tea")])
    await job.retry(from_step="draft")
    await reach(job, "failed")
    await job.retry(force=True)
    await job.signal("order", "coffee")
    await reach(job, "failed")
    assert (calls["charge"], calls["draft"], calls["coffee"]) == (1, 3, 1)


# -- concurrent steps


async def after(other, name):
    await eventually(lambda: calls[other])
    await asyncio.sleep(0.02)
    return await paid(name)


async def test_step_that_was_already_running_stays_although_it_ended_later(host):
    async def both(_):
        results = await asyncio.gather(step("quick", paid, "quick"), step("slow", after, "quick", "slow"))
        return results, await step("merge", paid, "merge")

    assert await redone(await ended(host, both), "quick") == repr((["quick 2", "slow 1"], "merge 2"))


async def test_namesake_in_another_task_does_not_get_the_remaining_result(host):
    async def search(subject, is_late):
        await asyncio.sleep(0.05 * is_late)
        return await step("search", slowly, subject)

    async def slowly(subject):
        await asyncio.sleep(0.1)
        return await paid(subject)

    async def swapping(_):
        is_first = calls["swapping"] == 1
        return await asyncio.gather(search("tea", not is_first), search("coffee", is_first))

    assert await redone(await ended(host, swapping), ("search", 2)) == repr(["tea 1", "coffee 2"])


# -- failures


async def saga(_):
    await step("charge", paid, "charge")
    try:
        return await step("ship", flaky, "ship")
    except ConnectionError:
        await step("refund", paid, "refund")
        raise


@pytest.mark.parametrize("from_step", ["charge", "ship"])
async def test_failure_that_other_steps_followed_needs_force(host, from_step):
    job = await ended(host, saga)
    with pytest.raises(JobError, match="step 'refund' has followed the failure of step 'ship'"):
        await job.retry(from_step=from_step)
    assert await redone(job, from_step) == "'ship 2'"


async def test_redone_compensation_does_not_repeat_the_failed_step(host):
    job = await ended(host, saga)
    assert await job.retry(from_step="refund")
    with pytest.raises(ConnectionError, match="ship 1"):
        await job.result()
    assert (calls["ship"], calls["refund"]) == (1, 2)


async def test_handled_failure_before_the_step_stays(host):
    async def resilient(_):
        with suppress(ConnectionError):
            return await step("primary", flaky, "primary")
        return await step("fallback", paid, "fallback")

    assert await redone(await ended(host, resilient), "fallback") == "'fallback 2'"


async def test_step_that_succeeded_in_a_retry_needs_no_force(host):
    async def shaky(_):
        return rejecting(await step("summarize", paid, await step("fetch", flaky, "fetch")))

    job = await ended(host, shaky, retry=Retry(on=ConnectionError, backoff_s=0))
    assert await job.retry(from_step="fetch")
    await reach(job, "failed")
    assert (calls["fetch"], calls["fetch 3"]) == (3, 1)


async def test_loop_item_that_caught_up_does_not_get_a_later_items_result(host):
    async def orders(_):
        shipped, errors = [], []
        for order in ("a", "b"):
            try:
                await step("charge", flaky, f"charge {order}", order == "a")
                shipped.append(await step("ship", paid, order))
            except ConnectionError as error:
                errors.append(error)
        if errors:
            raise ExceptionGroup("orders have failed", errors)
        return shipped

    job = await ended(host, orders, retry=Retry(on=ConnectionError, backoff_s=0))
    assert await redone(job, "charge") == repr(["a 2", "b 2"])


async def test_dead_letter_is_redone_without_force(host, monkeypatch):
    async def unstorable(agent):
        if await step("draft", paid, "draft") == "draft 1":
            agent.notes.append(object())

    job = await ended(host, unstorable, SOLOIST)
    with pytest.raises(JobFailedError):
        await job.result()
    assert await redone(job, "draft", force=False) == "None"


# -- state and children


async def numbered(agent):
    await step("draft", paid, "draft")
    await step.options(commit=True)("number", agent.notes.append, "invoice")
    rejecting(await step("mail", paid, "mail"))
    return agent.notes


async def test_committing_step_needs_force_only_if_it_runs_again(host):
    job = await ended(host, numbered, SOLOIST)
    with pytest.raises(JobError, match="step 'number' has changed the agent's state"):
        await job.retry(from_step="draft")
    assert await redone(job, "mail", force=False) == "['invoice']"
    assert await redone(job, "draft") == "['invoice', 'invoice']"


async def author(_):
    return await paid("chapter")


@pytest.mark.parametrize("is_inside", [False, True])
@pytest.mark.parametrize(("job_id", "result"), [(None, "chapter 2"), ("own", "chapter 1")])
async def test_child_needs_force_and_is_replaced_unless_it_has_an_id(host, is_inside, job_id, result):
    async def submitted(agent):
        return (await agent.runtime.submit(script(author), SOLOIST, job_id=job_id)).id

    async def editor(agent):
        child = await step("plan", submitted if is_inside else paid, agent if is_inside else "plan")
        text = await wait_for_job(agent.runtime.job(SOLOIST, child if is_inside else await submitted(agent)))
        rejecting(await step("bind", paid, "bind"))
        return text

    job = await ended(host, editor)
    with pytest.raises(JobError, match=r"its child job '\w+' of soloist/1 remains"):
        await job.retry(from_step="plan")
    assert await redone(job, "plan") == repr(repr(result))


async def test_child_that_was_submitted_before_the_step_stays(host):
    async def editor(agent):
        child = await agent.runtime.submit(script(author), SOLOIST)
        title = await step("title", paid, "title")
        return await wait_for_job(child), rejecting(title)

    assert await redone(await ended(host, editor), "title", force=False) == repr(("'chapter 1'", "title 2"))


# -- cancellation, patches and repeated requests


async def test_cancelled_job_needs_force_and_forgets_its_clean_up(host):
    async def seat(_):
        try:
            await step("charge", paid, "charge")
            return await step("reserve", paid, "reserve"), await wait_for_signal("paid")
        except asyncio.CancelledError:
            await step("release", paid, "release")
            raise

    job = await host.submit(script(seat), ACTOR)
    await reach(job, "waiting")
    await job.cancel()
    with pytest.raises(JobError, match="it was cancelled"):
        await job.retry(from_step="reserve")
    with pytest.raises(JobError, match="no outermost step 'release'"):
        await job.retry(from_step="release", force=True)
    assert await job.retry(from_step="reserve", force=True)
    await job.signal("paid", True)
    assert (await job.result(), await warnings_of(job)) == (repr(("reserve 2", True)), ())
    assert (calls["charge"], calls["release"]) == (1, 1)


@pytest.mark.parametrize(("from_step", "branch"), [("draft", "pay"), ("receipt", "charge")])
async def test_new_branch_of_a_patch_is_taken_only_if_no_step_of_the_old_one_remains(host, from_step, branch):
    async def billing(_):
        await step("draft", paid, "draft")
        name = "pay" if calls["billing"] > 1 and await patched("new-billing") else "charge"
        await step(name, paid, name)
        await step("receipt", paid, "receipt")
        await step("ship", paid, "ship")
        return name

    job = await ended(host, billing)
    await redone(job, "ship")  # with the guard, which is False
    assert await redone(job, from_step) == repr(branch)


async def test_patch_that_has_gained_replaces_keeps_its_decision(host):
    async def billing(_):
        name = "pay" if await patched("new-billing", replaces=["charge"] * (calls["billing"] > 1)) else "charge"
        await step(name, paid, name)
        await step("receipt", paid, "receipt")
        await step("ship", paid, "ship")

    job = await ended(host, billing)
    await redone(job, "ship")
    await redone(job, "receipt")
    assert (calls["pay"], calls["charge"]) == (1, 0)


async def test_late_report_of_the_old_result_is_not_taken_for_the_new_one(host, monkeypatch):
    async def delayed(*arguments):
        latest = await run_while_due(*arguments)
        await may_report.wait()
        return latest

    async def drafting(_):
        return await step("draft", paid, "draft")

    run_while_due, may_report = Scheduler._run_while_due, asyncio.Event()
    monkeypatch.setattr(Scheduler, "_run_while_due", delayed)
    job = await host.submit(script(drafting), ACTOR)
    await reach(job, "succeeded")
    assert await job.retry(from_step="draft", force=True)
    result = asyncio.ensure_future(job.result())
    await job.message()  # by its response, the earlier request is waiting at the home
    may_report.set()
    assert await result == "'draft 2'"


async def test_request_that_is_sent_again_does_not_redo_the_job_twice(host):
    job = await ended(host, report)
    request = JobRequest(str(ACTOR), job.id, from_step=FromStep("summarize"), force=True)
    client = await job._connect()
    assert await client.ask(RETRY_JOB, request)
    await job.result()
    assert not await client.ask(RETRY_JOB, request)
