"""Which failures run again: after an outage, in a batch, and when an operator says so."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from unittest.mock import Mock

import pytest

from tests.support.clusters import within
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
    why_blocked,
)
from tests.unit.runtime.durable.workers import gates
from zmqagents import (
    JobError,
    MessageTooLargeError,
    PeerLost,
    Retry,
    SerializationError,
    step,
    wait_for_signal,
)
from zmqagents.runtime.dispatch import failures
from zmqagents.runtime.durable.replay import order

AGAIN = Retry(attempts=3, on=ConnectionError, backoff_s=0)


@pytest.fixture(autouse=True)
def _retry_quickly(monkeypatch):
    monkeypatch.setattr(failures, "BACKOFF_MS", 1)


async def lost_once(name, delay_s=0):
    await asyncio.sleep(delay_s)
    if await paid(name) == f"{name} 1":
        raise PeerLost("its worker has gone")
    return name


# -- outages


async def saga(_):
    try:
        return await step("ship", lost_once, "ship")
    except PeerLost:
        await step("refund", paid, "refund")
        raise


async def saga_in_a_task(agent):
    return (await asyncio.gather(saga(agent), step("other", paid, "other")))[0]


async def saga_with_a_child(agent):
    try:
        return await step("ship", lost_once, "ship")
    finally:
        await agent.runtime.submit("refund", SOLOIST, in_s=600)


async def saga_after_gather(_):
    [outcome] = await asyncio.gather(step("ship", lost_once, "ship"), return_exceptions=True)
    if isinstance(outcome, Exception):
        await asyncio.gather(step("refund", paid, "refund"))
        raise outcome
    return outcome


async def saga_in_a_step(agent):
    return await step("outer", saga, agent)


@pytest.mark.parametrize("always_replay", [False, True])
@pytest.mark.parametrize("function", [saga, saga_in_a_task, saga_with_a_child, saga_after_gather, saga_in_a_step])
async def test_outage_that_may_have_been_compensated_waits_for_an_operator(start_host, function, always_replay):
    name = "outer" if function is saga_in_a_step else "ship"
    job = await (await start_host(Actor, Soloist, always_replay=always_replay)).submit(script(function), ACTOR)
    assert f"may have compensated for the failure of step '{name}'" in await why_blocked(job)
    assert calls["ship"] == 1
    assert await job.resume(rerun=[name])
    assert (await job.result(), await warnings_of(job)) == ("'ship'", ())


async def test_outage_outside_a_step_that_was_compensated_waits_too(host):
    async def careless(_):
        try:
            await lost_once("ship")
        except PeerLost:
            await step("refund", paid, "refund")
            raise

    assert "step 'refund' may have compensated" in await why_blocked(await host.submit(script(careless), ACTOR))


@pytest.mark.parametrize("collects", [False, True])
async def test_outage_in_a_batch_runs_it_again_by_itself(host, collects):
    async def batch(_):
        limit = asyncio.Semaphore(2)

        async def one(item):
            async with limit:
                return await step(f"item-{item}", lost_once if item in (0, 2) else paid, str(item))

        outcomes = await asyncio.gather(*map(one, range(6)), return_exceptions=collects)
        if errors := [one for one in outcomes if isinstance(one, Exception)]:
            raise ExceptionGroup("items have failed", errors)

    job = await host.submit(script(batch), ACTOR)
    await job.result()
    assert ([calls[str(item)] for item in range(6)], await warnings_of(job)) == ([2, 1, 2, 1, 1, 1], ())


@pytest.mark.parametrize("name", [None, "item", "Task-999999999"])
@pytest.mark.parametrize("has_begun", [False, True])
async def test_siblings_next_step_is_no_compensation_whatever_its_tasks_name(host, name, has_begun):
    async def sibling():
        await (step("read", asyncio.sleep, 1) if has_begun else asyncio.sleep(1))
        return await step("file", paid, "file")

    async def batch(_):
        if has_begun:  # so its task is not among those of the attempt's first outage
            with suppress(PeerLost):
                await step("optional", lost_once, "optional")
        tasks = [asyncio.create_task(one, name=name) for one in (step("ship", lost_once, "ship"), sibling())]
        await asyncio.wait(tasks)
        return [task.result() for task in tasks]

    assert await (await host.submit(script(batch), ACTOR)).result() == repr(["ship", "file 1"])


@pytest.mark.parametrize(("function", "listings"), [(flaky, 0), (lost_once, 1)])
async def test_tasks_are_listed_only_in_an_outage_and_once(host, monkeypatch, function, listings):
    async def batch(_):
        for item in "abc":
            with suppress(Exception):
                await step(item, function, item)

    monkeypatch.setattr(asyncio, "all_tasks", listed := Mock(wraps=asyncio.all_tasks))
    await (await host.submit(script(batch), ACTOR)).result()
    assert listed.call_count == listings


# -- batches


def batch_that_raises(exception_of):
    async def batch(_):
        errors = []
        for item in range(4):
            try:
                await step(f"item-{item}", flaky, str(item), item % 2)
            except ConnectionError as error:
                errors.append(error)
        await step("report", paid, "report")
        if errors:
            exception_of(errors)

    return script(batch)


def raise_group(errors):
    raise ExceptionGroup("items have failed", errors)


def raise_from(errors):
    raise ConnectionError("items have failed") from ExceptionGroup("items", errors)


def raise_another(_errors):
    raise ConnectionError("items have failed")


@pytest.mark.parametrize("exception_of", [raise_group, raise_from])
async def test_batch_retries_the_items_whose_failures_it_raises(host, exception_of):
    job = await host.submit(batch_that_raises(exception_of), ACTOR, retry=AGAIN)
    await job.result()
    status = await job.status()
    assert ([calls[str(item)] for item in range(4)], status.attempts, status.warnings) == ([1, 2, 1, 2], 2, ())


async def test_batch_whose_retries_are_futile_says_so_and_can_be_rerun(caller):
    job = await caller.submit(batch_that_raises(raise_another), ACTOR, retry=AGAIN)
    assert "No retry has run step 'item-1', 'item-3' again" in (await reach(job, "failed")).last_error
    with pytest.raises(JobError, match="no failed step 'item-0' to run again; it has 'item-1', 'item-3'"):
        await job.resume(rerun=["item-0"])
    with pytest.raises(TypeError, match="a list of the names"):
        await job.resume(rerun="item-1")
    assert await job.resume(rerun=["item-1", "item-3"])
    await job.result()
    assert [calls[str(item)] for item in range(4)] == [1, 2, 1, 2]


# -- steps that have had their effect


@pytest.mark.parametrize(
    ("result", "error"),
    [(object(), SerializationError), ("x" * 600_000, MessageTooLargeError)],
    ids=["object", "large"],
)
async def test_step_whose_result_cannot_be_stored_runs_again_only_for_an_operator(start_host, result, error):
    async def charge():
        return result if await paid("charge") == "charge 1" else "receipt"

    async def order(_):
        return await step("charge", charge)

    host = await start_host(Actor, max_message_bytes=1 << 20)
    job = await host.submit(script(order), ACTOR, retry=Retry(backoff_s=0))
    with pytest.raises(error, match="result of step 'charge' can't be stored"):
        await job.result()
    assert calls["charge"] == 1
    await job.resume()
    assert await job.result() == "'receipt'"


async def test_new_outcome_of_a_released_step_waits_for_nothing_that_followed_the_old_one(host, monkeypatch):
    async def pay():
        if await paid("asked") == "asked 1":
            await gates["never"].wait()
        return await paid("paid")

    async def cashier(_):
        try:
            return await asyncio.wait_for(
                asyncio.ensure_future(step("pay", pay)), 0.05 if calls["cashier"] == 1 else 30
            )
        except TimeoutError:
            await step("alert", paid, "alert")
            raise

    monkeypatch.setattr(order, "PAUSE_S", 3_600)
    monkeypatch.setattr(order, "MAX_PAUSE_S", 3_600)
    job = await host.submit(script(cashier), ACTOR, retry=Retry(backoff_s=0))
    assert "step 'alert' may have compensated for the failure of step 'pay'" in await why_blocked(job)
    await job.resume(changed="run")
    assert await within(job.result()) == "'paid 1'"


async def test_step_that_has_returned_as_its_handler_gave_up_does_not_run_again(host):
    async def cashier(_):
        async def pay():
            if calls["cashier"] == 1:
                asyncio.get_running_loop().call_soon(paying.cancel)  # while its result is being stored
            return await paid("paid")

        paying = asyncio.ensure_future(step("pay", pay))
        await asyncio.wait([paying])
        if paying.cancelled():
            raise TimeoutError
        return paying.result()

    assert await (await host.submit(script(cashier), ACTOR, retry=Retry(backoff_s=0))).result() == "'paid 1'"
    assert calls["cashier"] == 2


@pytest.mark.parametrize("items", [1, 3])
async def test_varying_message_after_a_retried_step_gets_no_second_child(host, items):
    async def batch(agent):
        errors = []
        for item in range(items):
            try:
                await step(f"charge-{item}", flaky, str(item), int(item == 0))
                await agent.runtime.submit(f"ship {item} {calls['batch']}", SOLOIST, in_s=600)
            except ConnectionError as error:
                errors.append(error)
        if errors:
            raise_group(errors)
        await wait_for_signal("go")

    job = await host.submit(script(batch), ACTOR, retry=AGAIN)
    await asyncio.sleep(1)
    await job.signal("go")
    assert "has another message" in await why_blocked(job)
    assert len([one async for one in host.jobs(SOLOIST)]) == items
