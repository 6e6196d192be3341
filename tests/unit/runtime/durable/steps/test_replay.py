"""What a replay reproduces: failures, the order of outcomes, the identity of steps, and values."""

from __future__ import annotations

import asyncio
import enum
import io
import sys
import types
from collections import namedtuple
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from typing import NamedTuple
from urllib.error import HTTPError, URLError

import httpx
import pytest

from tests.support.clusters import eventually
from tests.twins.clock import wall_s
from tests.unit.runtime.durable.steps.scripts import (
    ACTOR,
    Actor,
    after_a_wait,
    calls,
    flaky,
    paid,
    reach,
    script,
)
from tests.unit.runtime.durable.workers import gates
from zmqagents import JobBlockedError, JobError, Retry, durable_sleep, sleep_until, step, wait_for_signal
from zmqagents.runtime.durable.replay import identities, order, steps
from zmqagents.runtime.serialization.tagged import compiler

AGAIN = Retry(attempts=3, backoff_s=0.001)


@pytest.fixture(autouse=True)
def _pause_briefly(monkeypatch):
    monkeypatch.setattr(order, "PAUSE_S", 0.2)
    monkeypatch.setattr(identities, "CLAIM_S", 0.05)


async def caught(work):
    try:
        return await work
    except (TimeoutError, OSError) as error:
        return repr(error)


# -- failures


async def test_retry_loop_does_not_charge_again_after_a_wait(host):
    async def charge(_):
        return [await caught(step("charge", flaky, "charge")) for _ in range(2)]

    first, replayed = await after_a_wait(host, charge)
    assert first == replayed == ["ConnectionError('charge 1')", "charge 2"]


class DeclinedError(ValueError):
    def __init__(self, amount, *, response):
        super().__init__(amount, ("card", 1))
        self.amount, self.response = amount, response


async def test_replayed_exception_has_its_class_attributes_and_cause(host):
    def decline():
        response = types.SimpleNamespace(status_code=402, socket=object())
        raise DeclinedError(Decimal("9.90"), response=response) from TimeoutError("slow")

    async def pay(_):
        try:
            await step("pay", decline)
        except DeclinedError as error:
            return type(error), error.args, error.amount, error.response.status_code, repr(error.__cause__)

    first, replayed = await after_a_wait(host, pay)
    assert first == replayed


@pytest.mark.parametrize(
    "error", [HTTPError("http://shop", 503, "Busy", {}, io.BytesIO()), URLError(TimeoutError("slow"))], ids=repr
)
async def test_replayed_exception_of_urllib_takes_the_same_branch(host, error):
    def fetch():
        raise error

    async def get(_):
        try:
            await step("get", fetch)
        except URLError as raised:
            if isinstance(raised, HTTPError):
                raised.close()  # it is also a response, and Python warns of one that is left open
            return type(raised), str(raised), repr(raised.reason)

    first, replayed = await after_a_wait(host, get)
    assert first == replayed


def get_price():
    request = httpx.Request("GET", "http://ann:hunter2@shop/price?key=hunter2")
    httpx.Response(429, headers={"Retry-After": "7"}, request=request).raise_for_status()


async def test_replayed_http_error_says_how_long_to_back_off(host):
    async def get(_):
        try:
            await step("get", get_price)
        except httpx.HTTPStatusError as error:
            return error.response.headers["retry-after"]

    assert list(await after_a_wait(host, get)) == ["7", "7"]


async def test_job_that_fails_with_an_http_error_stores_no_credentials(host, data):
    async def get(_):
        await step("get", get_price)

    await reach(await host.submit(script(get), ACTOR), "failed")
    assert "shop/price" in repr(data.records)
    assert "hunter2" not in repr(data.records)


async def test_retry_covers_an_exception_in_a_task_group(host):
    async def grouped(_):
        async with asyncio.TaskGroup() as group:
            task = group.create_task(step("a", flaky, "a"))
        return task.result()

    job = await host.submit(script(grouped), ACTOR, retry=Retry(2, ConnectionError, 0.001))
    assert await job.result() == repr("a 2")


async def test_exception_class_inside_the_handler_is_caught_in_a_replay(host):
    async def local(_):
        class SoldOutError(Exception):
            pass

        def order():
            raise SoldOutError

        with suppress(SoldOutError):
            return await step("order", order)
        return "sold out"

    assert await after_a_wait(host, local) == ("sold out", "sold out")


async def test_failed_attempt_releases_what_it_raised_and_what_nothing_followed(host):
    async def mixed(_):
        seen = [await caught(step("acted on", flaky, "a")), await step("fallback", paid, "fallback")]
        seen.append(await caught(step("ignored", flaky, "b")))
        return [*seen, await step("raised", flaky, "c")]

    result = await (await host.submit(script(mixed), ACTOR, retry=AGAIN)).result()
    assert result == repr(["ConnectionError('a 1')", "fallback 1", "b 2", "c 2"])


async def test_failure_that_a_step_followed_stands_unless_it_is_raised(host):
    async def saga(_):
        try:
            return await step("ship", flaky, "ship")
        except ConnectionError:
            await step("log", paid, "log")
            raise ValueError("not shipped") from None

    job = await host.submit(script(saga), ACTOR, retry=AGAIN)
    with pytest.raises(ValueError, match="not shipped"):
        await job.result()
    assert (calls["ship"], calls["log"]) == (1, 1)


async def test_failures_of_a_fan_out_are_released_although_their_siblings_have_finished(host):
    async def fan_out(_):
        work = (step(name, flaky, name, failures) for name, failures in {"a": 1, "b": 0, "c": 1}.items())
        results = await asyncio.gather(*work, return_exceptions=True)
        if any(isinstance(one, Exception) for one in results):
            raise ValueError("incomplete")
        return results

    assert await (await host.submit(script(fan_out), ACTOR, retry=AGAIN)).result() == repr(["a 2", "b 1", "c 2"])


async def test_step_that_a_task_group_cancelled_runs_in_the_retry(host, monkeypatch):
    async def slow():
        if calls["group"] == 1:
            await gates["never"].wait()
        return "done"

    async def group(_):
        try:
            async with asyncio.TaskGroup() as tasks:
                results = tasks.create_task(step("slow", slow)), tasks.create_task(step("bad", flaky, "bad"))
        finally:
            await paid("log")
        return [one.result() for one in results]

    monkeypatch.setattr(order, "PAUSE_S", 3_600)
    job = await host.submit(script(group), ACTOR, retry=AGAIN)
    assert await job.result(timeout_s=30) == repr(["done", "bad 2"])


async def test_outer_step_that_fails_runs_its_failed_inner_step_again(host):
    async def outer():
        return await step("first", paid, "first"), await step("second", flaky, "second")

    async def nested(_):
        return await step("outer", outer)

    assert await (await host.submit(script(nested), ACTOR, retry=AGAIN)).result() == repr(("first 1", "second 2"))


async def test_manual_retry_keeps_the_failure_that_the_job_has_acted_on(host):
    async def loop(_):
        seen = [await caught(step("charge", flaky, "charge")) for _ in range(2)]
        return seen, await step("ship", flaky, "ship")

    job = await host.submit(script(loop), ACTOR)
    await reach(job, "failed")
    assert await job.retry()
    assert await job.result() == repr((["ConnectionError('charge 1')", "charge 2"], "ship 2"))


async def test_wait_inside_a_step_is_refused(host):
    async def waiting(_):
        await step("a", wait_for_signal, "go")

    with pytest.raises(RuntimeError, match="inside step 'a'"):
        await (await host.submit(script(waiting), ACTOR)).result()


# -- resuming


async def approved_payment(_):
    approval = await wait_for_signal("approval")
    return approval, await step("quote", paid, "quote"), await step("pay", flaky, "pay")


async def test_resume_keeps_signals_and_steps_and_runs_the_failed_step(caller):
    job = await caller.submit(script(approved_payment), ACTOR)
    await job.signal("approval", "yes")
    assert not await job.resume()
    await reach(job, "failed")
    assert await job.resume()
    assert (await job.result(), await job.resume()) == (repr(("yes", "quote 1", "pay 2")), False)


async def test_resume_refuses_a_failure_that_was_compensated(caller):
    async def saga(_):
        try:
            await step("ship", flaky, "ship")
        except ConnectionError:
            await step("refund", paid, "refund")
            raise

    job = await caller.submit(script(saga), ACTOR)
    await reach(job, "failed")
    with pytest.raises(JobError, match="step 'ship' would run again, but step 'refund' acted on its failure"):
        await job.resume()
    assert ((await job.status()).state, calls["ship"]) == ("failed", 1)


# -- order


async def race(_):
    asked = [asyncio.ensure_future(step(name, asyncio.sleep, s, name)) for name, s in (("slow", 0.1), ("quick", 0))]
    return [await one for one in asyncio.as_completed(asked)]


async def test_race_has_the_same_winner_in_a_replay(host):
    assert await after_a_wait(host, race) == (["quick", "slow"], ["quick", "slow"])


async def test_race_keeps_its_winner_when_a_deploy_adds_and_removes_steps_before_it(host):
    async def deployed(agent):
        await asyncio.ensure_future(step.options(added=True)("old" if calls["twice"] == 1 else "new", paid, "x"))
        return await race(agent)

    assert await after_a_wait(host, deployed) == (["quick", "slow"], ["quick", "slow"])


async def test_replay_waits_for_a_task_that_is_slow_outside_steps(host):
    async def late():
        await asyncio.sleep(0.4)
        return await step("late", paid, "late")

    async def both(_):
        tasks = [asyncio.ensure_future(one) for one in (late(), step("long", asyncio.sleep, 0.6, "long"))]
        return [await one for one in asyncio.as_completed(tasks)]

    assert await after_a_wait(host, both) == (["late 1", "long"], ["late 1", "long"])


async def test_step_that_timed_out_in_the_handler_neither_runs_nor_ends_in_a_replay(host):
    async def hang_once():
        if await paid("slow") == "slow 1":
            await gates["never"].wait()

    async def impatient(_):
        outcome = await caught(asyncio.wait_for(step("slow", hang_once), 0.3))
        return outcome, await step("fallback", paid, "fallback")

    first, replayed = await after_a_wait(host, impatient)
    assert (first, replayed, calls["slow"]) == (("TimeoutError()", "fallback 1"), first, 1)


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("outcome", ["half a draft", "ConnectionError('closing')"])
async def test_step_that_catches_its_cancellation_has_the_same_outcome_in_a_replay(host, outcome, is_nested):
    async def write():
        calls["write"] += 1
        with suppress(asyncio.CancelledError):
            await gates["never"].wait()
        if "Error" in outcome:
            raise ConnectionError("closing")
        return outcome

    async def interrupting(_):
        draft = asyncio.ensure_future(step("outer", step, "write", write) if is_nested else step("write", write))
        await step("review", eventually, lambda: calls["write"])
        draft.cancel()
        await asyncio.wait([draft])
        return "cancelled" if draft.cancelled() else await caught(draft)

    assert await after_a_wait(host, interrupting) == (outcome, outcome)
    assert calls["write"] == 1


@pytest.mark.parametrize(("delay_s", "winner"), [(0, "signal"), (1.1, "sleep")])
async def test_race_across_an_outage_is_won_by_what_came_first(host, start_host, delay_s, winner):
    async def racing(_):
        tasks = {asyncio.ensure_future(durable_sleep("limit", 1)): "sleep"}
        tasks[asyncio.ensure_future(wait_for_signal("answer"))] = "signal"
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return [tasks[one] for one in done]

    client = await start_host(type("Other", (Actor,), {}))
    job = await client.submit(script(racing), ACTOR)
    deadline = (await reach(job, "waiting")).due
    await host.stop()
    await asyncio.sleep(delay_s)
    await job.signal("answer")
    in_time = wall_s() < deadline.timestamp()
    await eventually(lambda: wall_s() > deadline.timestamp())
    await start_host(Actor)
    assert await job.result() == repr([winner]) or (winner == "signal" and not in_time)


# -- identity


def letters(delays_s, text=lambda customer: f"Dear {customer}"):
    """The look-ups are no steps, and end in another order in each attempt."""

    async def letter_for(customer, delay_s):
        await asyncio.sleep(delay_s)
        letter = text(customer)
        return await step("write", lambda: paid(letter))

    async def write(_):
        delays = delays_s if calls["twice"] == 1 else delays_s[::-1]
        return await asyncio.gather(*map(letter_for, ["ann", "bob", "eve"], delays))

    return write


@pytest.mark.parametrize("delays_s", [(0, 0.03, 0.06), (0.06, 0.03, 0), (0, 0, 0)])
async def test_concurrent_steps_of_one_name_are_matched_by_their_arguments(host, caplog, delays_s):
    first, replayed = await after_a_wait(host, letters(delays_s))
    assert first == replayed == ["Dear ann 1", "Dear bob 1", "Dear eve 1"]
    assert not caplog.messages


async def test_concurrent_steps_with_varying_arguments_are_blocked(host):
    with pytest.raises(JobBlockedError, match="step 'write' has other arguments"):
        await after_a_wait(host, letters((0, 0, 0), lambda customer: f"{customer} {calls['twice']}"))


async def test_step_that_was_cut_off_does_not_take_the_result_of_its_namesake(start_host, kill):
    async def write(customer):
        if customer == "ann" and calls["both"] == 1:
            await gates["never"].wait()
        return await paid(customer)

    async def both(_):
        customers = ["ann", "bob"] if calls["both"] == 1 else ["bob", "ann"]
        return sorted(await asyncio.gather(*(step("write", write, one) for one in customers)))

    host = await start_host(Actor, drain_timeout_s=0)
    job = await host.submit(script(both), ACTOR)
    while not await job.steps():  # noqa: ASYNC110 - as a user would
        await asyncio.sleep(0.005)
    kill(host)
    assert await (await start_host(Actor)).job(ACTOR, job.id).result() == repr(["ann 1", "bob 1"])


@pytest.mark.parametrize("has_shield", [False, True])
@pytest.mark.parametrize("is_late", [False, True])
async def test_timeout_of_asyncio_that_leaves_the_step_running_expires_again(host, has_shield, is_late):
    async def quote():
        await gates["quote"].wait()

    async def impatient(_):
        task = asyncio.create_task(step("quote", quote))
        timeout_s = 0.05 if is_late else 60
        if has_shield:
            await caught(asyncio.wait_for(asyncio.shield(task), timeout_s))
        else:
            await asyncio.wait([task], timeout=timeout_s)
        is_done = task.done()
        gates["quote"].set()
        await task
        return is_done

    if not is_late:
        gates["quote"].set()
    assert await after_a_wait(host, impatient) == (not is_late, not is_late)


async def test_short_timeout_of_asyncio_around_a_wait_expires(host, caplog):
    async def impatient(_):
        return await caught(asyncio.wait_for(wait_for_signal("never"), 0.3))

    assert "TimeoutError" in await (await host.submit(script(impatient), ACTOR)).result()
    assert not caplog.messages


# -- values


class Point(NamedTuple):
    x: int
    y: object


@dataclass
class Quote:
    cents: int


class Priced(NamedTuple):
    quote: Quote


@pytest.mark.parametrize("value", [Point(1, 2), {"at": Point(1, (2,))}, [Point(1, 2)], {Point(1, 2)}, Priced(Quote(2))])
async def test_named_tuple_comes_back_as_it_was(host, value):
    async def varying(_):
        return repr(await step("value", paid, "value", value))

    assert (*await after_a_wait(host, varying), calls["value"]) == (repr(value), repr(value), 1)


class Ripeness(enum.Enum):
    FINE = 1


@pytest.mark.parametrize("value", [[Quote(1)], {"a": (Quote(1), Ripeness.FINE)}, Priced(Quote(2))], ids=repr)
async def test_class_that_only_a_container_names_is_found_in_another_process(host, monkeypatch, value):
    def decline():
        raise DeclinedError(value, response=None)

    def forget_classes():
        if calls["twice"] > 1:
            monkeypatch.setattr(compiler, "_known", {})
            compiler._known_elsewhere.cache_clear()

    async def nested(_):
        forget_classes()
        with pytest.raises(DeclinedError) as raised:
            await step("decline", decline)
        forget_classes()
        return raised.value.amount, await step("value", paid, "value", value)

    assert await after_a_wait(host, nested) == ((value, value), (value, value))


async def test_results_and_exceptions_survive_a_renamed_module(host, start_host, monkeypatch):
    def install(name):
        module = types.ModuleType(name)
        module.Offer = dataclass(type("Offer", (), {"__annotations__": {"cents": int}, "__module__": "builtins"}))
        module.ShopPair = namedtuple("ShopPair", "left right")  # noqa: PYI024
        module.NoStockError = type("NoStockError", (Exception,), {})
        for cls in (module.Offer, module.ShopPair, module.NoStockError):
            cls.__module__ = name
        monkeypatch.setitem(sys.modules, name, module)
        return module

    async def shop(_):
        def order():
            raise models.NoStockError

        with suppress(models.NoStockError):
            await step("order", order)
        stored = step.options(compare=False)
        values = (
            await stored("offer", models.Offer, calls["shop"]),
            await stored("pair", models.ShopPair, 1, calls["shop"]),
        )
        await wait_for_signal("go")
        return values, [type(one).__module__ for one in values]

    models = install("shop_models")
    job = await host.submit(script(shop), ACTOR)
    await reach(job, "waiting")
    await host.stop()
    for cls in (models.Offer, models.ShopPair, models.NoStockError):  # as if this were another process
        cls.__name__ = cls.__qualname__ = "Gone"
    monkeypatch.delitem(sys.modules, "shop_models")
    models = install("shop_domain")
    job = (await start_host(Actor)).job(ACTOR, job.id)
    await job.signal("go")
    assert await job.result() == "((Offer(cents=1), ShopPair(left=1, right=1)), ['shop_domain', 'shop_domain'])"


# -- deadlines


async def test_time_that_has_passed_means_now(host):
    async def late(_):
        await sleep_until("past", datetime(1950, 1, 1, tzinfo=UTC))
        await durable_sleep("negative", -5)
        return await caught(wait_for_signal("never", timeout_s=-0.001))

    assert "TimeoutError" in await (await host.submit(script(late), ACTOR)).result()


async def test_stored_wait_is_looked_up_before_its_arguments_are_checked(host):
    async def sleeper(_):
        await sleep_until("alarm", when if calls["sleeper"] == 1 else None)

    when = datetime.fromtimestamp(wall_s() + 0.3, timezone(timedelta(hours=9)))
    job = await host.submit(script(sleeper), ACTOR)
    await job.result()
    assert (await job.status()).finished >= when


@pytest.mark.parametrize("when", [datetime(2030, 1, 1), "tomorrow", 5])  # noqa: DTZ001
async def test_sleep_until_refuses_anything_but_an_aware_datetime(host, data, when):
    async def sleeper(_):
        await sleep_until("alarm", when)

    with pytest.raises((TypeError, ValueError), match="when="):
        await (await host.submit(script(sleeper), ACTOR)).result()
    assert not [key for key in data.records if key.startswith("journal/")]


# -- options of steps


async def test_step_is_retried_as_its_options_say_also_outside_a_job(host):
    async def retried(_):
        retrying = step.options(retry=Retry(3, ConnectionError, 0.001))
        return await retrying("a", flaky, "a", 2), await caught(retrying("b", flaky, "b", 9))

    assert await retried(None) == ("a 3", "ConnectionError('b 3')")
    calls.clear()
    first, replayed = await after_a_wait(host, retried)
    assert (first, replayed, calls["b"]) == (("a 3", "ConnectionError('b 3')"), first, 3)


async def test_exception_that_the_policy_does_not_cover_is_not_retried(host):
    async def retried(_):
        return await caught(step.options(retry=Retry(3, KeyError, 0.001))("a", flaky, "a"))

    assert await (await host.submit(script(retried), ACTOR)).result() == repr("ConnectionError('a 1')")


async def test_long_pause_suspends_the_job_and_its_tries_stay_counted(host, monkeypatch):
    async def retried(_):
        return await caught(step.options(retry=Retry(3, backoff_s=0.3))("a", flaky, "a", 9))

    monkeypatch.setattr(steps, "MIN_SUSPENDING_PAUSE_MS", 50)
    job = await host.submit(script(retried), ACTOR)
    assert [(one.kind, one.name) for one in (await reach(job, "waiting")).waiting_for] == [("sleep", "a")]
    assert (await job.result(), calls["a"]) == (repr("ConnectionError('a 3')"), 3)


async def test_timeout_ends_a_try_and_finished_inner_steps_are_not_repeated(host):
    async def slow():
        quote = await step("quote", paid, "quote")
        if await paid("try") == "try 1":
            await gates["never"].wait()
        return quote

    async def timed(_):
        return await step.options(retry=Retry(2, TimeoutError, 0.001), timeout_s=0.3)("slow", slow)

    assert (await (await host.submit(script(timed), ACTOR)).result(), calls["try"]) == (repr("quote 1"), 2)


@pytest.mark.parametrize("options", [{"retry": 3}, {"timeout_s": 0}, {"timeout_s": -1}, {"timeout_s": "3"}])
def test_bad_option_of_a_step_is_refused(options):
    with pytest.raises((TypeError, ValueError), match="write"):
        step.options(**options)
