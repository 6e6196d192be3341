"""A loop goes on after a failed item, and the item catches up in a retry."""

from __future__ import annotations

import asyncio
from functools import partial
from itertools import product

import pytest
from autogen_core import AgentId

from tests.support.clusters import eventually
from tests.unit.runtime.durable.steps.scripts import (
    ACTOR,
    SOLOIST,
    calls,
    flaky,
    paid,
    reach,
    script,
    scripts,
    warnings_of,
    why_blocked,
)
from zmqagents import JobFailedError, RemoteCallError, Retry, durable_sleep, step, wait_for_job, wait_for_signal
from zmqagents.runtime.dispatch import failures

AGAIN = Retry(attempts=6, on=(ConnectionError, TimeoutError), backoff_s=0)


@pytest.fixture(autouse=True)
def _retry_quickly(monkeypatch):
    monkeypatch.setattr(failures, "BACKOFF_MS", 1)


def charge_by_item(item, failing):
    return step(f"charge-{item}", flaky, f"charge {item}", failing)


def charge_by_count(item, failing):
    return step("charge", flaky, f"charge {item}", failing)


def charge_with_timeout(item, failing):
    async def charge():
        if int((await paid(f"charge {item}")).split()[-1]) <= failing:
            await asyncio.Event().wait()

    return asyncio.wait_for(step("charge", charge), 0.05 if calls[f"charge {item}"] < failing else 30)


def batch_of(failings, then, charge=charge_by_item):
    """Each item's charge fails so many times. The job ends with a replay."""

    async def batch(agent):
        errors, outcomes = [], []
        for item, failing in enumerate(failings):
            try:
                await charge(item, failing)
                outcomes.append(await then(agent, item))
            except (TimeoutError, ConnectionError) as error:
                errors.append(error)
        if errors:
            raise ExceptionGroup("items have failed", errors)
        await step("report", paid, "report", len(outcomes))
        await durable_sleep("replay", 0.05)
        return outcomes

    return script(batch)


async def with_arguments(_, item):
    return await step("ship", paid, f"ship {item}")


async def with_a_closure(_, item):
    return await step("ship", lambda: paid(f"ship {item}"))


async def without_arguments(*_):
    return await step("ship", int)


async def with_a_drawn_number(agent, item):
    def draw():
        agent.notes.append(item)
        return agent.notes[-1]

    drawn = await step.options(commit=True)("number", draw)
    await durable_sleep("pause", 0)
    return await step(f"ship-{item}", paid, f"ship {drawn}")


async def with_a_child(agent, item):
    child = await agent.runtime.submit(f"ship {item}", SOLOIST, in_s=600)
    return await step(f"note-{item}", paid, await child.message())


async def with_equal_children(agent, item):
    await agent.runtime.submit("next", SOLOIST, in_s=600)
    return await step(f"ship-{item}", paid, f"ship {item}")


def shipped_once(items):
    return repr([f"ship {item} 1" for item in range(items)])


@pytest.mark.parametrize("then", [with_arguments, with_a_closure, with_a_drawn_number, with_a_child])
@pytest.mark.parametrize("failings", [(1, 0), (1, 1, 0), (0, 1, 0), (2, 1, 0, 0), (1, 2, 0, 3, 0)], ids=str)
async def test_item_that_succeeds_in_a_retry_gets_steps_of_its_own(host, then, failings):
    job = await host.submit(batch_of(failings, then), ACTOR, retry=AGAIN)
    assert (await job.result(), await warnings_of(job), calls["report"]) == (shipped_once(len(failings)), (), 1)


async def test_equal_messages_of_items_are_different_children(host):
    job = await host.submit(batch_of((1, 0, 0), with_equal_children), ACTOR, retry=AGAIN)
    assert (await warnings_of(job), len([one async for one in host.jobs(SOLOIST)])) == ((), 3)


@pytest.mark.parametrize("failing", ["a", "b", "ab", "bc"])
@pytest.mark.parametrize("fails_in", ["step", "child"])
async def test_children_around_the_failure_and_between_loops_are_each_submitted_once(host, failing, fails_in):
    async def departments(agent):
        async def note(text):
            return await (await agent.runtime.submit(text, SOLOIST, in_s=600)).message()

        errors, notes = [], []
        for department in ["ab", "cd"]:
            for item in department:
                notes.append(await note(f"start {item}"))
                try:
                    if fails_in == "step":
                        await step("charge", flaky, item, int(item in failing))
                    else:
                        await wait_for_job(await agent.runtime.submit(f"charge_{item}", AgentId("actor", "cashier")))
                    notes.append(await note(f"slip {item}"))
                except ConnectionError as error:
                    errors.append(error)
            notes.append(await note(f"report {department}"))
        if errors:
            raise ExceptionGroup("items have failed", errors)
        await durable_sleep("replay", 0.05)
        return notes

    for item in "abcd":
        scripts[f"charge_{item}"] = lambda _, item=item: flaky(item, int(item in failing))
    job = await host.submit(script(departments), ACTOR, retry=AGAIN)
    expected = [
        text
        for one, other in ["ab", "cd"]
        for text in (f"start {one}", f"slip {one}", f"start {other}", f"slip {other}", f"report {one}{other}")
    ]
    assert (await job.result(), await warnings_of(job)) == (repr(expected), ())
    assert len([one async for one in host.jobs(SOLOIST)]) == len(expected)


@pytest.mark.parametrize(("failings", "numbers"), [((1, 0), (1, 2)), ((1, 0, 0), (3, 1, 2))])
async def test_items_that_are_alike_each_get_a_step(host, failings, numbers):
    job = await host.submit(batch_of(failings, lambda *_: step("number", paid, "number")), ACTOR, retry=AGAIN)
    assert await job.result() == repr([f"number {number}" for number in numbers])


@pytest.mark.parametrize("name", ["charge", "charge-{}"])
@pytest.mark.parametrize("later", ["ac", "cab", "acb"])
async def test_retried_batch_over_other_items_repeats_none(host, name, later):
    async def batch(_):
        errors = []
        for item in "abc" if calls["batch"] == 1 else later:
            try:
                await step(name.format(item), flaky, item, int(item == "a"))
            except ConnectionError as error:
                errors.append(error)
        if errors:
            raise ExceptionGroup("items have failed", errors)

    await (await host.submit(script(batch), ACTOR, retry=AGAIN)).result()
    assert [calls[item] for item in "abc"] == [2, 1, 1]


@pytest.mark.parametrize("charge", [charge_by_count, charge_with_timeout])
async def test_failing_step_may_share_its_name_too(host, charge):
    job = await host.submit(batch_of((1, 0, 0), with_a_closure, charge), ACTOR, retry=AGAIN)
    assert (await job.result(), await warnings_of(job)) == (shipped_once(3), ())
    assert [calls[f"charge {item}"] for item in range(3)] == [2, 1, 1]


async def test_items_that_fail_at_different_steps_all_catch_up(host):
    for number, (charges, shipments) in enumerate(product([(1, 0, 0), (0, 2, 1)], product([0, 1], repeat=3))):
        calls.clear()

        async def then(_, item, shipments=shipments):
            await step("ship", flaky, f"courier {item}", shipments[item])
            return await step("invoice", paid, f"ship {item}")

        job = await host.submit(batch_of(charges, then), ACTOR, retry=AGAIN, job_id=str(number))
        assert (await job.result(), await warnings_of(job)) == (shipped_once(3), ())
        assert [calls[f"courier {item}"] - 1 for item in range(3)] == list(shipments)


async def test_item_that_an_operator_runs_again_gets_steps_and_waits_of_its_own(host):
    async def then(_, item):
        return await step("ship", paid, f"ship {await wait_for_signal('address')}")

    job = await host.submit(batch_of((1, 0, 0), then), ACTOR, retry=Retry(attempts=1))
    for address in "120":
        await job.signal("address", address)
    with pytest.raises((JobFailedError, RemoteCallError, ExceptionGroup)):
        await job.result()
    await job.resume(rerun=["charge-0"])
    assert "wait 'address' follows a step that has run again" in await why_blocked(job)
    await job.resume(changed="run")
    assert (await job.result(), await warnings_of(job)) == (shipped_once(3), ())


async def test_steps_that_look_alike_after_a_concurrent_failure_block_nothing(host):
    def charge(item, failing):
        return asyncio.gather(charge_by_item(item, failing))

    job = await host.submit(batch_of((1, 0, 0), without_arguments, charge), ACTOR, retry=AGAIN)
    assert await job.result() == "[0, 0, 0]"


async def fallback(_):
    errors = []
    for provider in ["primary", "backup"]:
        try:
            await step(provider, flaky, provider, int(provider == "primary"))
            break
        except ConnectionError as error:
            errors.append(error)
    await step("pay", paid, "pay", provider)
    if errors:
        raise errors[0]


async def test_retry_of_a_failure_that_the_job_has_gone_on_from_is_blocked(host):
    job = await host.submit(script(fallback), ACTOR, retry=AGAIN)
    assert "may have compensated for the failure of step 'primary'" in await why_blocked(job)
    assert (calls["primary"], calls["pay"]) == (1, 1)


async def test_step_after_a_failure_that_an_operator_reruns_is_not_taken_for_a_later_items(host):
    async def closing(_):
        try:
            await step("ship", flaky, "ship")
        except ConnectionError:
            await step("alert", paid, "alert")
            raise
        finally:
            await step("close", partial(paid, "close").__call__)

    job = await host.submit(script(closing), ACTOR)
    await reach(job, "failed")
    await job.resume(rerun=["ship"])
    assert "step 'close' follows a step that has run again" in await why_blocked(job)
    await job.resume(changed="keep")
    await job.result()
    assert (calls["ship"], calls["close"]) == (2, 1)


@pytest.mark.parametrize("then", ["step", "submit"])
async def test_concurrent_item_that_catches_up_leaves_a_slower_task_its_entry(host, then):
    """In the first attempt only one task has used the second name, so nothing marks that as shared."""
    has_caught_up = asyncio.Event()
    scripts["ship"] = lambda agent: asyncio.sleep(0)

    async def process(agent, item):
        await step("charge", flaky, f"charge {item}", 1 - item)
        if item == 1 and calls["concurrent_batch"] > 1:
            await has_caught_up.wait()
        await (step("ship", paid, f"ship {item}") if then == "step" else agent.runtime.submit(f"ship {item}", ACTOR))
        await step(f"note-{item}", paid, f"note {item}")
        if item == 0:
            has_caught_up.set()

    async def concurrent_batch(agent):
        outcomes = await asyncio.gather(*(process(agent, item) for item in range(2)), return_exceptions=True)
        for outcome in outcomes:
            if isinstance(outcome, Exception):
                raise outcome

    job = await host.submit(script(concurrent_batch), ACTOR, retry=AGAIN)
    assert await warnings_of(job) == ()
    await eventually(lambda: calls["ship 0"] and calls["ship 1"])
    assert (calls["ship 0"], calls["ship 1"], calls["note 0"], calls["note 1"]) == (1, 1, 1, 1)
