"""What a replay can not vouch for is a warning on the job."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import pytest
from autogen_core import AgentId
from pydantic import BaseModel

from tests.support.clusters import eventually
from tests.support.internals import lifecycle_of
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
    warnings_of,
)
from zmqagents import (
    JobFailedError,
    Retry,
    step,
    wait_for_signal,
)
from zmqagents.runtime.api.current_job import warn_of_tool_change
from zmqagents.runtime.durable.core.entries import Entry
from zmqagents.runtime.durable.replay import digests, identities, order, upgrades
from zmqagents.testing import AgentCluster, ReplayWarning


@pytest.fixture(autouse=True)
def _pause_briefly(monkeypatch):
    monkeypatch.setattr(order, "PAUSE_S", 0.2)
    monkeypatch.setattr(identities, "CLAIM_S", 0.05)


async def only_warning(job):
    [warning] = await warnings_of(job)
    return warning


# -- arguments


@pytest.mark.parametrize("wrap", [lambda work: work, partial(asyncio.wait_for, timeout=60)], ids=["plain", "wait_for"])
async def test_loop_is_matched_by_count_when_its_argument_moves_on(host, wrap):
    async def rental(_):
        invoices = []
        for day in range(3):
            invoices.append(await wrap(step("bill", paid, f"day {calls['rental']}")))
            await wait_for_signal(f"midnight {day}")
        return invoices

    job = await host.submit(script(rental), ACTOR)
    for day in range(3):
        await reach(job, "waiting")
        await job.signal(f"midnight {day}")
    assert await job.result() == repr(["day 1 1", "day 2 1", "day 3 1"])
    assert "step 'bill' was replayed with other arguments" in await only_warning(job)


@pytest.mark.parametrize("form", ["argument", "closure", "default", "thread"])
async def test_item_that_takes_the_result_of_another_gets_a_warning_with_its_line(host, form):
    async def billing(_):
        customer = ["ann", "bob"][calls["billing"] - 1]
        forms = {
            "argument": (str, customer),
            "closure": (lambda: customer,),
            "default": (lambda one=customer: one,),
            "thread": (asyncio.to_thread, lambda: customer),
        }
        await step("charge", *forms[form])
        await wait_for_signal("go")

    line = billing.__code__.co_firstlineno + 8
    assert (await only_warning(await signalled(host, billing))).endswith(f"(test_warnings.py, line {line})")


async def test_what_outlives_the_attempt_in_a_closure_is_no_argument(host):
    log = []

    def note():
        log.append(1)

    async def careful(_):
        await step("outer", note)
        await asyncio.gather(*(step("inner", lambda item=item: log.append(item)) for item in "ab"))
        await step("last", note)
        await wait_for_signal("go")

    assert await warnings_of(await signalled(host, careful)) == ()


class Question(BaseModel):
    text: str


@dataclass
class Page:
    lines: list


def digest_of(*args):
    entry = Entry("step", (), 0)
    digests.Arguments(partial(print, *args), None).describe(entry, is_concurrent=False)
    return entry.arguments


def cyclic(last):
    values = [last]
    values.append(values)
    return values


@pytest.mark.parametrize(
    "value_of",
    [
        lambda last: [*({"role": "user", "content": str(n)} for n in range(1_000)), {"content": last}],
        lambda last: Page([Question(text=last)]),
        lambda last: {1: {("a", 2), last}, "mixed keys": 10**5_000},
        lambda last: ["\ud800", last],
        lambda last: AgentId("shop", last),
        cyclic,
    ],
)
def test_digest_covers_all_plain_data(value_of):
    assert digest_of(value_of("a")) == digest_of(value_of("a")) != digest_of(value_of("b"))


def test_digest_ignores_the_order_of_keys_and_what_is_opaque():
    assert digest_of({"a": 1, "b": 2}, object()) == digest_of({"b": 2, "a": 1}, object())


@pytest.mark.parametrize("count", [1, 2])
async def test_concurrent_steps_that_differ_only_in_opaque_values_get_a_warning(host, count):
    async def quotes(_):
        clients = [object() for _ in range(count)]
        await asyncio.gather(*(step("quote", repr, clients[number % count]) for number in range(2)))
        await wait_for_signal("go")

    warnings = await warnings_of(await signalled(host, quotes))
    assert ["can't be told from a concurrent step" in one for one in warnings] == [True] * (count - 1)


def test_digest_of_release_0_4_0_is_the_one_that_it_has_stored():
    calls_and_digests = [
        (partial(print, "tea", 1.0), "eb7e1c0b2f4fa4c0"),
        (partial(print, [{"role": "user"}], page=Page([1])), "723531d01175cf0a"),
    ]
    assert [(call, upgrades.short_digest(call).hex()) for call, _ in calls_and_digests] == calls_and_digests


# -- branches and effects


async def test_skipped_step_gets_a_warning(host):
    async def buy(_):
        if calls["buy"] == 1:  # as if it read the stock from the agent's state
            await step("charge", paid, "charge")
        await wait_for_signal("go")

    assert "step 'charge' had its effect in an earlier attempt" in await only_warning(await signalled(host, buy))


async def test_retry_that_undoes_a_compensated_failure_gets_a_warning(host):
    async def saga(_):
        try:
            await step("ship", flaky, "ship")
        except ConnectionError:
            await step("refund", paid, "refund")
            raise

    job = await host.submit(script(saga), ACTOR, retry=Retry(backoff_s=0))
    assert "step 'refund' acted on a failure that a retry has undone" in await only_warning(job)


async def noop(_):
    pass


@pytest.mark.parametrize("effect", ["a call to soloist/1", "a reminder for soloist/1"])
async def test_effect_that_a_replay_repeats_is_logged_once_for_each_handler(host, caplog, effect):
    async def careless(agent):
        if "call" in effect:
            await agent.send_message(script(noop), SOLOIST)
        else:
            await agent.runtime.remind(SOLOIST, script(noop), in_s=600)
        await wait_for_signal("go")

    for _ in range(2):
        assert f"has repeated {effect} outside a step" in await only_warning(await signalled(host, careless))
    assert len(caplog.messages) == 1
    assert lifecycle_of(host)._registry.counts.job_warnings == {"actor": 2}


async def test_call_in_a_suspension_runs_and_gets_a_warning(host):
    async def releasing(agent):
        try:
            await wait_for_signal("go")
        finally:
            await agent.send_message(script(noop), SOLOIST)

    assert "was cancelled only to continue later" in await only_warning(await signalled(host, releasing))
    assert calls["noop"] == 2


# -- timers


async def under_timeout(timeout_s):
    async with asyncio.timeout(timeout_s):
        await wait_for_signal("go")


async def beside_a_sleep(timeout_s):
    tasks = [asyncio.ensure_future(one) for one in (wait_for_signal("go"), asyncio.sleep(timeout_s))]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()


def under_wait_for(timeout_s):
    return asyncio.wait_for(wait_for_signal("go"), timeout_s)


@pytest.mark.parametrize("wait", [under_timeout, beside_a_sleep, under_wait_for])
async def test_suspension_under_a_timer_gets_a_warning(host, wait):
    async def offer(_):
        await wait(3_600)

    job = await host.submit(script(offer), ACTOR)
    [warning] = (await reach(job, "waiting")).warnings
    assert "suspended at wait 'go' under a timeout or timer" in warning


async def test_brief_timeout_around_a_wait_expires(host):
    async def offer(_):
        with suppress(TimeoutError):
            await under_timeout(0.2)
        return "expired"

    job = await host.submit(script(offer), ACTOR)
    assert (await job.result(), await warnings_of(job)) == ("'expired'", ())


async def test_timer_that_a_step_leaves_behind_gets_no_warning(host):
    pool = []

    async def connecting(_):
        await step("connect", lambda: pool.append(asyncio.ensure_future(asyncio.sleep(3_600))))
        await wait_for_signal("go")

    assert await warnings_of(await signalled(host, connecting)) == ()
    pool[0].cancel()


async def test_timer_of_a_slow_store_gets_no_warning(host, data):
    async def racing(_):
        waiting = asyncio.ensure_future(wait_for_signal("go"))
        loser = asyncio.ensure_future(wait_for_signal("never"))
        await step("pause", asyncio.sleep, 0.01)
        data.delay_s = 0.1  # so the write of this cancellation is under way at the suspension
        loser.cancel()
        await waiting

    job = await host.submit(script(racing), ACTOR)
    assert (await reach(job, "waiting")).warnings == ()


# -- the mechanism


async def test_different_losses_of_tools_do_not_hide_each_other(host):
    async def replaying(_):
        for text in ("a hook was skipped", "a state was lost", "a hook was skipped"):
            warn_of_tool_change("tool-change-lost", text)

    assert await warnings_of(await host.submit(script(replaying), ACTOR)) == ("a hook was skipped", "a state was lost")


async def test_warnings_are_bounded(host):
    async def many(line):
        source = "\n" * line + "async def ask(): await step('ask', str, calls['twenty'])"
        names = {"step": step, "calls": calls}
        exec(compile(source, "careless.py", "exec"), names)
        await names["ask"]()

    async def twenty(_):
        for line in range(20):
            await many(line)
        await wait_for_signal("go")

    warnings = await warnings_of(await signalled(host, twenty))
    assert (len(warnings), "further warnings" in warnings[-1]) == (8, True)


async def timed(_):
    await step("ask", str, time.time())
    await wait_for_signal("go")
    return await step("pay", paid, "pay")


async def test_strict_replay_stops_before_the_next_step_until_it_is_resumed(start_host):
    job = await signalled(await start_host(Actor, strict_replay=True), timed)
    with pytest.raises(JobFailedError, match="strict_replay has stopped it: step 'ask' was replayed"):
        await job.result()
    assert calls["pay"] == 0
    assert await job.resume()
    assert await job.result() == "'pay 1'"


async def test_strict_replay_stops_a_job_before_its_success(start_host):
    async def skipping(_):
        if calls["skipping"] == 1:
            await step("charge", paid, "charge")
        await wait_for_signal("go")

    with pytest.raises(JobFailedError, match="step 'charge'"):
        await (await signalled(await start_host(Actor, strict_replay=True), skipping)).result()


async def test_strict_replay_neither_compensates_nor_stops_a_cleanup(start_host):
    async def booking(_):
        await step("book", str, time.time())
        try:
            await wait_for_signal("go")
        finally:
            await step("release", paid, "release")

    job = await (await start_host(Actor, strict_replay=True)).submit(script(booking), ACTOR)
    await reach(job, "waiting")
    await job.cancel()
    await eventually(lambda: calls["release"] == 1)


async def test_always_replay_runs_the_handler_again_after_each_outermost_step(start_host):
    async def outer():
        return await step("inner", paid, "inner")

    async def three(_):
        both = await asyncio.gather(step("slow", asyncio.sleep, 0.02, "slow"), step("quick", paid, "quick"))
        return both, await step("outer", outer), await step("last", paid, "last")

    job = await (await start_host(Actor, always_replay=True)).submit(script(three), ACTOR)
    assert await job.result() == repr((["slow", "quick 1"], "inner 1", "last 1"))
    assert (calls["three"], (await job.status()).attempts, await warnings_of(job)) == (4, 1, ())


async def test_forced_replay_shows_a_test_the_line_to_change():
    async def careless(_):
        await step("ask", str, calls["careless"])

    async def run():
        async with AgentCluster() as cluster:
            runtime = cluster.runtime(state=cluster.store, always_replay=True)
            await Actor.register(runtime, "actor", Actor)
            await runtime.start()
            await (await runtime.submit(script(careless), ACTOR)).result()

    with pytest.warns(ReplayWarning, match="step 'ask' was replayed with other arguments") as caught:
        await run()
    assert (caught[0].filename, caught[0].lineno) == (__file__, careless.__code__.co_firstlineno + 1)
