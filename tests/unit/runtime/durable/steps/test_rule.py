"""A replay must reach all the stored steps, with the same arguments, before anything new runs."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from dataclasses import dataclass, make_dataclass
from unittest.mock import Mock

import pytest
from autogen_core import AgentId

from tests.support.clusters import eventually
from tests.unit.runtime.durable.steps.scripts import (
    ACTOR,
    SOLOIST,
    Actor,
    calls,
    flaky,
    paid,
    reach,
    script,
    signalled,
    why_blocked,
)
from zmqagents import Retry, SerializationError, durable_sleep, patched, step, wait_for_job, wait_for_signal
from zmqagents.runtime.durable.replay.operations import JobOperations
from zmqagents.runtime.durable.store.storage import Codec
from zmqagents.testing import AgentCluster, ReplayWarning

AGAIN = Retry(attempts=3, backoff_s=0)
added, uncompared = step.options(added=True), step.options(compare=False)


def deploy(old, new, *later):
    """A handler whose code changes after its first attempt, which waits at "go"."""
    versions = [old, new, *later]

    async def deployed(agent):
        before = await versions[min(calls["deployed"], len(versions)) - 1](agent)
        await wait_for_signal("go")
        await step("last", paid, "last")
        await durable_sleep("replay", 0.1)
        return before

    return deployed


def steps(*names, run=step):
    async def take(_):
        return [await run(name, paid, name) for name in names]

    return take


def concurrently(*names):
    return lambda _: asyncio.gather(*(step(name, paid, name) for name in names))


def asking(prompt, run=step):
    return lambda _: run("ask", paid, prompt)


def ran():
    return {name: count for name, count in calls.items() if name != "deployed" and count}


# -- what stops a job


@pytest.mark.parametrize("form", ["argument", "closure", "default", "thread"])
async def test_other_arguments_block_the_job_and_name_the_line(host, form):
    async def billing(_):
        customer = ["ann", "bob"][calls["billing"] > 1]
        forms = {
            "argument": (str, customer),
            "closure": (lambda: customer,),
            "default": (lambda one=customer: one,),
            "thread": (asyncio.to_thread, lambda: customer),
        }
        await step("ask", *forms[form])
        await wait_for_signal("go")
        await step("pay", paid, "pay")

    job = await signalled(host, billing)
    error = await why_blocked(job)
    assert "step 'ask' has other arguments" in error
    assert f"(test_rule.py, line {billing.__code__.co_firstlineno + 8})" in error
    status = await job.status()
    assert (status.state, status.attempts, calls["pay"]) == ("queued", 0, 0)


@pytest.mark.parametrize("of", [steps, concurrently])
@pytest.mark.parametrize(
    ("new", "missed"),
    [("ax", "b"), ("a", "b"), ("b", "a"), ("", "a")],
    ids=["renamed", "last removed", "first removed", "all removed"],
)
async def test_unreached_step_blocks_the_job_before_anything_runs(host, of, new, missed):
    job = await signalled(host, deploy(of(*"ab"), of(*new)))
    assert f"the replay has not reached step '{missed}'" in await why_blocked(job)
    assert ran() == {"a": 1, "b": 1}


async def test_added_step_blocks_a_job_that_has_passed_its_position(host):
    job = await signalled(host, deploy(steps(*"ab"), steps(*"axb")))
    assert "step 'x' would run, but the replay has not reached step 'b'" in await why_blocked(job)
    assert ran() == {"a": 1, "b": 1}


@pytest.mark.parametrize("ending", ["returned", "raised"])
async def test_handler_that_ends_early_is_blocked_and_not_finished(host, ending):
    async def early(_):
        if calls["early"] == 2 and ending == "raised":
            raise NameError("a bad deploy")
        if calls["early"] != 2:
            await step("charge", paid, "charge")
            await wait_for_signal("go")

    job = await signalled(host, early)
    assert f"the handler has {ending}" in await why_blocked(job)
    assert await job.resume()
    assert (await job.result(), calls["charge"]) == ("None", 1)


@pytest.mark.parametrize("action", ["submit", "named submit", "signal", "wait"])
async def test_other_new_work_waits_for_the_replay_too(host, action):
    other = await host.submit("never", SOLOIST, job_id="other", in_s=3_600)
    actions = {
        "submit": lambda: host.submit("never", SOLOIST, in_s=3_600),
        "named submit": lambda: host.submit("never", SOLOIST, job_id="new", in_s=3_600),
        "signal": lambda: other.signal("note"),
        "wait": lambda: durable_sleep("new", 0),
    }

    async def new(agent):
        await actions[action]()
        await steps("a")(agent)

    assert "has not reached step 'a'" in await why_blocked(await signalled(host, deploy(steps("a"), new)))
    assert [job.id async for job in host.jobs(SOLOIST)] == ["other"]


async def test_loop_in_another_order_does_not_give_an_approval_to_another_item(host):
    async def approvals(_):
        approved = []
        for item in "ab" if calls["approvals"] == 1 else "ba":
            await step(f"ask-{item}", paid, item)
            approved += [item] if await wait_for_signal("answer") else []
        await wait_for_signal("go")
        await step("pay", paid, f"pay {approved}")

    job = await host.submit(script(approvals), ACTOR, in_s=1)
    for answer in (True, False):
        await job.signal("answer", answer)
    await reach(job, "waiting")
    await job.signal("go")
    assert "wait 'answer' would get its signal, but the replay has not reached step 'ask-a'" in await why_blocked(job)


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("customers", ["abcd", "abcdefg"], ids=["skipped", "taken"])
async def test_loop_over_the_remaining_items_is_blocked_in_its_retry(host, customers, is_nested):
    billed = []

    async def bill(customer):
        await flaky(customer, int(customer == "c"))
        billed.append(customer)

    async def unpaid(_=None):
        for customer in [one for one in customers if one not in billed]:
            await step("bill", bill, customer)

    job = await host.submit(script((lambda _: step("all", unpaid)) if is_nested else unpaid), ACTOR, retry=AGAIN)
    assert "bill" in await why_blocked(job)
    assert billed == ["a", "b"]


async def test_step_that_was_cut_off_after_an_inner_one_must_be_reached(start_host, kill):
    async def outer():
        await step("charge", paid, "charge")
        await paid("hang")
        await asyncio.Event().wait()

    first = await start_host(Actor, drain_timeout_s=0)
    job = await first.submit(script(lambda _: step(f"outer-{calls['hang']}", outer)), ACTOR)
    await eventually(lambda: calls["hang"])
    kill(first)
    assert "has not reached step 'outer-0/charge'" in await why_blocked((await start_host(Actor)).job(ACTOR, job.id))
    assert calls["charge"] == 1


async def test_result_that_no_longer_loads_is_not_taken_for_a_failure(host, monkeypatch):
    async def shipping(_):
        try:
            await step("ship", paid, "ship")
        except SerializationError, ConnectionError:
            await step("refund", paid, "refund")
        await wait_for_signal("go")

    with monkeypatch.context() as patch:
        patch.setattr(Codec, "decode_own", Mock(side_effect=SerializationError("its class is gone")))
        job = await signalled(host, shipping)
        assert "the stored result of step 'ship' can't be read: its class is gone" in await why_blocked(job)
    await job.resume()
    await job.result()
    assert (calls["ship"], calls["refund"]) == (1, 0)


async def test_running_steps_finish_before_the_job_is_blocked(host):
    async def slow():
        await asyncio.sleep(2)
        return await paid("slow")

    async def new(agent):
        await asyncio.gather(added("slow", slow), later(agent))

    async def later(agent):
        await asyncio.sleep(0.5)
        await asking("edited")(agent)

    job = await signalled(host, deploy(asking("prompt"), new))
    await why_blocked(job)
    assert [one.name for one in await job.steps()] == ["ask", "slow"]


async def test_cancelled_job_cleans_up_despite_a_difference(host):
    async def booking(_):
        await step("book", str, calls["booking"])
        try:
            await wait_for_signal("go")
        finally:
            await step("release", paid, "release")

    job = await signalled(host, booking)
    await why_blocked(job)
    await job.cancel()
    await eventually(lambda: calls["release"] == 1)


@pytest.mark.parametrize("form", ["timeout", "wait_for", "gather"])
async def test_wait_under_a_long_asyncio_timeout_is_blocked_until_an_operator_accepts_that(host, form):
    async def offer(_):
        if form == "wait_for":
            return await asyncio.wait_for(wait_for_signal("go"), 3_600)
        if form == "gather":
            return (await asyncio.ensure_future(asyncio.wait_for(asyncio.gather(wait_for_signal("go")), 3_600)))[0]
        async with asyncio.timeout(3_600):
            return await wait_for_signal("go")

    job = await host.submit(script(offer), ACTOR)
    assert "wait 'go' is under a timeout of asyncio" in await why_blocked(job)
    await job.resume(changed="keep")
    await reach(job, "waiting")
    await job.signal("go", 1)
    assert await job.result() == "1"


async def test_timeout_in_a_background_task_of_a_library_blocks_nothing(host):
    async def pooled(_):
        worker = asyncio.ensure_future(asyncio.wait_for(asyncio.Event().wait(), 3_600))
        try:
            return await wait_for_signal("go")
        finally:
            worker.cancel()

    assert await (await signalled(host, pooled)).result() == "None"


async def test_forced_replay_shows_a_test_the_line_to_change():
    async def careless(_):
        await step("ask", str, time.time_ns())

    async def run():
        async with AgentCluster() as cluster:
            runtime = cluster.runtime(state=cluster.store, always_replay=True)
            await Actor.register(runtime, "actor", Actor)
            await runtime.start()
            await why_blocked(await runtime.submit(script(careless), ACTOR))

    with pytest.warns(ReplayWarning, match="step 'ask' has other arguments") as caught:
        await run()
    assert (caught[0].filename, caught[0].lineno) == (__file__, careless.__code__.co_firstlineno + 1)


# -- plain objects


class Customer:
    def __init__(self, name):
        self.name = name

    async def bill(self):
        return await paid(self.name)


class Gateway:
    def __init__(self):
        self.requests = 0

    async def bill(self, customer):
        self.requests += 1
        return await customer.bill()


async def bill_in_a_closure(customer, _):
    await step("bill", lambda: customer.bill())  # noqa: PLW0108


BILLS = {
    "argument": lambda customer, _: step("bill", Customer.bill, customer),
    "method": lambda customer, _: step("bill", customer.bill),
    "closure": bill_in_a_closure,
    "shared client": lambda customer, gateway: step("bill", gateway.bill, customer),
}


def billing_of(form, names_of):
    async def billing(_):
        gateway = Gateway()
        for name in names_of():
            await BILLS[form](Customer(name), gateway)
            await durable_sleep("pause", 0.1)

    return script(billing)


@pytest.mark.parametrize("form", BILLS)
async def test_loop_over_the_same_plain_objects_goes_on(host, form):
    await (await host.submit(billing_of(form, lambda: "abc"), ACTOR)).result()
    assert [calls[name] for name in "abc"] == [1, 1, 1]


@pytest.mark.parametrize("form", BILLS)
async def test_loop_over_other_plain_objects_is_blocked_before_it_skips_one(host, form):
    job = await host.submit(billing_of(form, lambda: [name for name in "abc" if not calls[name]]), ACTOR)
    assert "step 'bill' has another object" in await why_blocked(job)
    assert [calls[name] for name in "abc"] == [1, 0, 0]


async def test_poll_with_a_new_client_each_time_goes_on(host):
    async def polling(_):
        while await step("poll", Customer("status").bill) != "status 3":
            await durable_sleep("pause", 0.1)

    await (await host.submit(script(polling), ACTOR)).result()
    assert calls["status"] == 3


async def test_concurrent_steps_that_look_alike_go_on(host):
    async def quotes(_):
        await asyncio.gather(*(step("quote", bool, object()) for _ in range(2)))
        await wait_for_signal("go")

    assert await (await signalled(host, quotes)).result() == "None"


async def test_concurrent_plain_objects_get_their_own_results_in_any_order(host):
    async def bill(name, delay_s):
        await asyncio.sleep(delay_s)
        return await step("bill", Customer.bill, Customer(name))

    def billing(*delays):
        return lambda _: asyncio.gather(*map(bill, "ab", delays))

    job = await signalled(host, deploy(billing(0, 0.01), billing(0.01, 0)))
    assert await job.result() == repr(["a 1", "b 1"])


# -- deploys that stop nothing


async def test_uncompared_step_keeps_its_result(host):
    job = await signalled(host, deploy(asking("old"), asking("new", uncompared)))
    assert (await job.result(), ran()) == ("'old 1'", {"old": 1, "last": 1})


async def test_added_step_runs_once_and_blocks_no_rollback(host):
    async def new(agent):
        await added("check", paid, "check")
        return await steps("a")(agent)

    job = await signalled(host, deploy(steps("a"), new, steps("a")))
    assert (await job.result(), ran()) == ("['a 1']", {"a": 1, "check": 1, "last": 1})


async def test_added_step_is_compared(host):
    job = await signalled(host, deploy(steps(), asking("old", added), asking("new", added)))
    assert "step 'ask' has other arguments" in await why_blocked(job)


async def test_reordered_steps_and_a_removed_sleep_go_on(host):
    async def old(agent):
        await durable_sleep("nap", 0)
        return await steps(*"ab")(agent)

    assert await (await signalled(host, deploy(old, steps(*"ba")))).result() == repr(["b 1", "a 1"])


async def test_patched_code_goes_on(host):
    async def new(agent):
        return await steps("x" if await patched("rename") else "a")(agent)

    assert await (await signalled(host, deploy(steps("a"), new))).result() == "['a 1']"


async def test_new_field_with_a_default_goes_on(host):
    @dataclass
    class Order:
        item: str

    grown = make_dataclass("Order", [("item", str), ("is_gift", bool, False)])
    job = await signalled(host, deploy(*(lambda _, cls=cls: step("order", bool, cls("tea")) for cls in (Order, grown))))
    assert await job.result() == "True"


@pytest.mark.parametrize("is_step", [False, True])
async def test_step_that_was_cut_off_waits_for_a_slower_task(start_host, kill, is_step):
    async def slow(agent):
        await asyncio.sleep(20)
        if not is_step:
            await agent.runtime.submit("never", ACTOR, in_s=3_600)
        await step("late", paid, "late")

    async def hang():
        if await paid("hang") == "hang 1":
            await asyncio.Event().wait()

    first = await start_host(Actor, drain_timeout_s=0)
    job = await first.submit(script(lambda agent: asyncio.gather(step("hang", hang), slow(agent))), ACTOR)
    await asyncio.sleep(21)
    kill(first)
    await (await start_host(Actor)).job(ACTOR, job.id).result()
    assert (calls["hang"], calls["late"]) == (2, 1)


@pytest.mark.parametrize("option", ["compare", "added"])
def test_option_must_be_a_bool(option):
    with pytest.raises(TypeError, match=option):
        step.options(**{option: "no"})


# -- an operator's decision


@pytest.mark.parametrize("of", [steps, concurrently])
@pytest.mark.parametrize(
    ("new", "changed", "results"),
    [
        ("ax", "keep", ["a 1", "b 1"]),
        ("ax", "run", ["a 1", "x 1"]),
        ("a", "keep", ["a 1"]),
        ("b", "run", ["b 1"]),
        ("xy", "keep", ["a 1", "b 1"]),
    ],
    ids=str,
)
async def test_decision_about_other_steps_holds_in_later_replays(host, of, new, changed, results):
    job = await signalled(host, deploy(of(*"ab"), of(*new)))
    await why_blocked(job)
    assert await job.resume(changed=changed)
    assert (await job.result(), set(ran().values())) == (repr(results), {1})


@pytest.mark.parametrize(("changed", "result"), [("keep", "'old 1'"), ("run", "'new 1'")])
async def test_decision_about_other_arguments_holds_in_later_replays(host, changed, result):
    job = await signalled(host, deploy(asking("old"), asking("new")))
    await why_blocked(job)
    await job.resume(changed=changed)
    assert await job.result() == result


async def test_kept_step_may_vary_in_each_replay(host):
    job = await signalled(host, deploy(*[lambda _: step("ask", paid, f"at {calls['deployed']}")] * 2))
    await why_blocked(job)
    await job.resume(changed="keep")
    assert await job.result() == "'at 1 1'"


async def test_plain_resume_accepts_nothing(host):
    job = await signalled(host, deploy(asking("old"), asking("new")))
    await why_blocked(job)
    await job.resume()
    await eventually(lambda: calls["deployed"] == 3)
    assert "other arguments" in await why_blocked(job)


async def test_keeping_an_added_step_stops_again_and_running_it_goes_on(host):
    job = await signalled(host, deploy(steps("a"), steps(*"xa")))
    await why_blocked(job)
    await job.resume(changed="keep")
    assert "step 'x' was added before step 'a'" in await why_blocked(job)
    await job.resume(changed="run")
    assert await job.result() == repr(["x 1", "a 1"])


async def test_step_that_is_renamed_after_an_added_one_keeps_its_result(host):
    async def new(agent):
        await added("fraud", paid, "fraud")
        return await steps("pay")(agent)

    job = await signalled(host, deploy(steps("charge"), new))
    await why_blocked(job)
    await job.resume(changed="keep")
    assert (await job.result(), ran()) == ("['charge 1']", {"charge": 1, "fraud": 1, "last": 1})


async def test_keep_does_not_skip_the_step_of_a_branch_that_ends_early(host):
    async def order(_):
        if calls["order"] > 1 and await added("fraud", paid, "fraud"):
            return await step("reject", paid, "reject")
        await step("charge", paid, "charge")
        return await wait_for_signal("go")

    job = await signalled(host, order)
    await why_blocked(job)
    await job.resume(changed="keep")
    assert "step 'reject' has got the outcome of step 'charge', and the handler has returned" in await why_blocked(job)
    await job.resume(changed="run")
    assert await job.result() == "'reject 1'"


async def test_keep_does_not_shift_the_results_of_a_loop_to_an_inserted_item(host):
    def billing(names):
        async def bill(_):
            return [await step("bill", paid, name) for name in names]

        return bill

    job = await signalled(host, deploy(billing("abc"), billing("axbc"), billing("axbc"), billing("abc")))
    await why_blocked(job)
    await job.resume(changed="keep")
    assert "another step has got the outcome of step 'bill#2'" in await why_blocked(job)
    await job.resume()
    assert await job.result() == repr(["a 1", "b 1", "c 1"])


async def test_decision_does_not_cover_a_later_deploy(host):
    job = await signalled(host, deploy(asking("old"), asking("new"), asking("new"), asking("newer")))
    await why_blocked(job)
    await job.resume(changed="run")
    assert "other arguments" in await why_blocked(job)
    assert ran() == {"old": 1, "new": 1, "last": 1}


# -- compensation


async def saga(_):
    try:
        await step("ship", flaky, "ship")
    except ConnectionError:
        await step("refund", paid, "refund")
        raise
    return "shipped"


async def saga_in_a_group(_):
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(step("ship", flaky, "ship"))
    except* ConnectionError:
        await step("refund", paid, "refund")
        raise


async def saga_after_gather(_):
    [outcome] = await asyncio.gather(step("ship", flaky, "ship"), return_exceptions=True)
    if isinstance(outcome, Exception):
        await step("refund", paid, "refund")
        raise outcome


async def saga_with_a_cause(_):
    try:
        await step("ship", flaky, "ship")
    except ConnectionError as error:
        await step("refund", paid, "refund")
        raise RuntimeError("the order has failed") from error


async def saga_with_a_later_cause(_):
    [outcome] = await asyncio.gather(step("ship", flaky, "ship"), return_exceptions=True)
    await step("refund", paid, "refund")
    raise RuntimeError("the order has failed") from outcome


async def saga_with_a_task(_):
    task = asyncio.create_task(step("ship", flaky, "ship"))
    await asyncio.wait([task])
    if task.exception():
        await step("refund", paid, "refund")
    await task


async def saga_in_a_task(agent):
    task = asyncio.create_task(saga(agent))
    await step("render", asyncio.sleep, 1)
    await step("note", paid, "note")
    await task


@pytest.mark.parametrize("slots", [1, 2])
async def test_item_that_gets_the_slot_of_a_failed_one_is_no_compensation(host, slots):
    async def throttled(_):
        semaphore = asyncio.Semaphore(slots)

        async def convert(number):
            async with semaphore:
                await step(f"item {number}", flaky, f"item {number}", number == 1)

        await asyncio.gather(*map(convert, range(5)))

    job = await host.submit(script(throttled), ACTOR, retry=AGAIN)
    await job.result()
    assert [calls[f"item {number}"] for number in range(5)] == [1, 2, 1, 1, 1]


@pytest.mark.parametrize("request_kind", ["call", "submit"])
async def test_retry_reaches_the_items_that_have_followed_a_failed_request_later(host, monkeypatch, request_kind):
    async def request(number):
        if request_kind == "call":
            await host.send_message(script(refuse_once), SOLOIST)
        else:
            await host.submit(script(idle), AgentId(SOLOIST.type, str(number)))

    async def idle(_):
        pass

    async def refuse_once(_):
        await flaky("request")

    async def batch(_):
        errors = []
        for number in range(2):
            try:
                await request(number)
                await step(f"item {number}", paid, f"item {number}")
            except ConnectionError as error:
                errors.append(error)
        if errors:
            raise ExceptionGroup("items have failed", errors)

    submit = JobOperations._submit

    async def submit_unless_first(*arguments, **options):
        await flaky("request")
        await submit(*arguments, **options)

    monkeypatch.setattr(JobOperations, "_submit", submit_unless_first)
    await (await host.submit(script(batch), ACTOR, retry=AGAIN)).result()
    assert (calls["item 0"], calls["item 1"], calls["request"]) == (1, 1, 3)


async def test_keep_does_not_choose_between_two_new_steps_in_place_of_one(host):
    job = await signalled(host, deploy(steps("charge"), steps("fraud", "pay")))
    await why_blocked(job)
    await job.resume(changed="keep")
    assert "step 'fraud' has got the outcome of step 'charge', and step 'pay' would run" in await why_blocked(job)
    assert 'changed="keep"' not in (await job.status()).last_error
    assert ran() == {"charge": 1}


@pytest.mark.parametrize(
    "handler",
    [
        saga,
        saga_in_a_group,
        saga_after_gather,
        saga_with_a_cause,
        saga_with_a_later_cause,
        saga_with_a_task,
        saga_in_a_task,
    ],
)
async def test_retry_that_would_ship_a_refunded_order_is_blocked(host, handler):
    job = await host.submit(script(handler), ACTOR, retry=AGAIN)
    assert "step 'refund' may have compensated for the failure of step 'ship'" in await why_blocked(job)
    await job.resume()
    await why_blocked(job)
    assert (calls["ship"], calls["refund"]) == (1, 1)


@pytest.mark.parametrize(("changed", "state", "shipments"), [("keep", "failed", 1), ("run", "succeeded", 2)])
async def test_operator_lets_a_compensated_failure_stand_or_retries_it(host, changed, state, shipments):
    job = await host.submit(script(saga), ACTOR, retry=AGAIN)
    await why_blocked(job)
    await job.resume(changed=changed)
    with suppress(ConnectionError):
        await job.result()
    status = await job.status()
    assert (status.state, status.difference, calls["ship"], calls["refund"]) == (state, None, shipments, 1)


REFUNDS = {
    "step": lambda _: step("refund", flaky, "refund"),
    "tasks": lambda _: asyncio.gather(step("refund", flaky, "refund")),
    "call": lambda agent: agent.send_message(script(pay_back), SOLOIST),
}


async def pay_back(_):
    await flaky("refund")


def refunding(form):
    async def order(agent):
        try:
            return await step("ship", flaky, "ship")
        except ConnectionError:
            await REFUNDS[form](agent)
            return "refunded"

    return order


@pytest.mark.parametrize("form", REFUNDS)
@pytest.mark.parametrize("by", ["retry", "resume", "step"])
async def test_refund_that_has_failed_is_repeated_and_the_order_is_not_shipped(host, form, by):
    order = refunding(form)
    handler = (lambda agent: step.options(retry=AGAIN)("order", order, agent)) if by == "step" else order
    job = await host.submit(script(handler), ACTOR, retry=AGAIN if by == "retry" else None)
    if by == "resume":
        await reach(job, "failed")
        await job.resume()
    assert (await job.result(), calls["ship"]) == ("'refunded'", 1)


async def test_call_before_a_failure_that_stands_is_not_repeated(host):
    async def charge(_):
        await paid("charged")

    async def order(agent):
        await agent.send_message(script(charge), SOLOIST)
        return await refunding("step")(agent)

    job = await host.submit(script(order), ACTOR, retry=AGAIN)
    assert (await job.result(), calls["charged"]) == ("'refunded'", 1)


async def test_job_whose_fallback_keeps_failing_names_the_step_that_was_not_retried(host):
    async def asking(_):
        try:
            return await step("primary", flaky, "primary")
        except ConnectionError:
            return await step("backup", flaky, "backup", 99)

    job = await host.submit(script(asking), ACTOR, retry=AGAIN)
    assert "No retry has run step 'primary' again" in (await reach(job, "failed")).last_error
    await job.resume(rerun=["primary"])
    assert await job.result() == "'primary 2'"


async def test_loop_of_fallbacks_tries_each_again(host):
    async def asking(_):
        for name in ("primary", "backup"):
            try:
                return await step(name, flaky, name)
            except ConnectionError as error:
                last = error
        raise last

    assert await (await host.submit(script(asking), ACTOR, retry=AGAIN)).result() == "'primary 2'"


@pytest.mark.parametrize(("changed", "state", "shipments"), [("keep", "failed", 1), ("run", "succeeded", 2)])
async def test_retry_of_a_step_that_would_ship_a_refunded_order_is_blocked(host, changed, state, shipments):
    job = await host.submit(script(lambda agent: step.options(retry=AGAIN)("order", saga, agent)), ACTOR)
    assert "step 'order/refund' may have compensated for the failure of step 'order'" in await why_blocked(job)
    await job.resume()
    await why_blocked(job)
    await job.resume(changed=changed)
    await reach(job, state)
    assert (calls["ship"], calls["refund"]) == (shipments, 1)


# -- children


@pytest.mark.parametrize("failing", [0, 2])
@pytest.mark.parametrize("by", ["retry", "resume"])
async def test_retry_replaces_a_failed_child_before_it_reaches_the_others(host, failing, by):
    async def item(agent):
        await flaky(agent.id.key, int(agent.id.key == str(failing)))

    async def fan_out(agent):
        children = [await agent.runtime.submit(script(item), AgentId(SOLOIST.type, key)) for key in "012"]
        await step("note", paid, "note")
        await asyncio.gather(*map(wait_for_job, children))

    job = await host.submit(script(fan_out), ACTOR, retry=AGAIN if by == "retry" else None)
    if by == "resume":
        await reach(job, "failed")
        await job.resume()
    await job.result()
    assert [calls[name] for name in (*"012", "note")] == [1 + (number == failing) for number in range(4)]


async def napping(_):
    await durable_sleep("nap", 25)
    return await flaky("child")


async def signalling(child):
    await child.signal("note")


async def reporting(child):
    for _ in range(2):
        with suppress(TimeoutError):
            await wait_for_job(child, timeout_s=10)
        await step("progress", paid, "progress")


async def tracking(child):
    await step(f"track {child.id}", paid, "track")


@pytest.mark.parametrize("use", [signalling, reporting, tracking])
async def test_retry_need_not_reach_what_has_concerned_a_replaced_child(host, use):
    async def parent(agent):
        await use(child := await agent.runtime.submit(script(napping), SOLOIST))
        return await wait_for_job(child)

    assert "child 2" in await (await host.submit(script(parent), ACTOR, retry=AGAIN)).result()


async def test_retry_replaces_a_child_that_was_cancelled_with_its_parent(host):
    async def parent(agent):
        return await wait_for_job(await agent.runtime.submit(script(napping), SOLOIST))

    calls["child"] = 1
    job = await host.submit(script(parent), ACTOR)
    await reach(job, "waiting")
    await job.cancel(children=True)
    await job.retry()
    assert "child 2" in await job.result()


async def test_retry_keeps_a_child_cancelled_that_its_parent_has_given_up(host):
    async def parent(agent):
        child = await agent.runtime.submit(script(napping), SOLOIST)
        try:
            await wait_for_job(child, timeout_s=10)
        except TimeoutError:
            await child.cancel()
            await step("refund", paid, "refund")
        await step("mail", flaky, "mail")

    job = await host.submit(script(parent), ACTOR)
    await reach(job, "failed")
    await job.retry()
    await job.result()
    assert (len([child async for child in host.jobs(SOLOIST)]), calls["refund"]) == (1, 1)


async def test_steps_before_the_handler_awaits_a_failed_task_are_no_compensation(host):
    async def overlapping(_):
        task = asyncio.create_task(step("upload", flaky, "upload"))
        await step("render", asyncio.sleep, 1)
        await step("note", paid, "note")
        return await task

    job = await host.submit(script(overlapping), ACTOR, retry=AGAIN)
    assert (await job.result(), calls["note"]) == ("'upload 2'", 1)
