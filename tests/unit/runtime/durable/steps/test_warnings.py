"""What a replay takes for an argument, and the warnings with which a job goes on."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import pytest
from autogen_core import AgentId
from pydantic import BaseModel

from tests.support.internals import lifecycle_of
from tests.unit.runtime.durable.steps.scripts import (
    ACTOR,
    Actor,
    calls,
    paid,
    reach,
    script,
    signalled,
    warnings_of,
)
from zmqagents import (
    step,
    wait_for_signal,
)
from zmqagents.runtime.api.current_job import warn_of_tool_change
from zmqagents.runtime.durable.core.entries import Entry
from zmqagents.runtime.durable.replay import digests, identities, order, upgrades


@pytest.fixture(autouse=True)
def _pause_briefly(monkeypatch):
    monkeypatch.setattr(order, "PAUSE_S", 0.2)
    monkeypatch.setattr(identities, "CLAIM_S", 0.05)


# -- arguments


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


def test_digest_of_release_0_4_0_is_the_one_that_it_has_stored():
    calls_and_digests = [
        (partial(print, "tea", 1.0), "eb7e1c0b2f4fa4c0"),
        (partial(print, [{"role": "user"}], page=Page([1])), "723531d01175cf0a"),
    ]
    assert [(call, upgrades.short_digest(call).hex()) for call, _ in calls_and_digests] == calls_and_digests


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


async def test_suspension_beside_a_sleep_gets_a_warning_that_is_logged_once_for_each_handler(host, caplog):
    for _ in range(2):
        await asyncio.sleep(1)  # for a new scan of the timers
        job = await host.submit(script(lambda _: beside_a_sleep(3_600)), ACTOR)
        [warning] = (await reach(job, "waiting")).warnings
        assert "suspended at wait 'go' beside an asyncio timer" in warning
    assert len(caplog.messages) == 1
    assert lifecycle_of(host)._registry.counts.job_warnings == {"actor": 2}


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
    async def twenty(_):
        for number in range(20):
            warn_of_tool_change("tool-change-lost", f"hook {number} was skipped")

    warnings = await warnings_of(await host.submit(script(twenty), ACTOR))
    assert (len(warnings), "further warnings" in warnings[-1]) == (8, True)


async def test_always_replay_runs_the_handler_again_after_each_outermost_step(start_host):
    async def outer():
        return await step("inner", paid, "inner")

    async def three(_):
        both = await asyncio.gather(step("slow", asyncio.sleep, 0.02, "slow"), step("quick", paid, "quick"))
        return both, await step("outer", outer), await step("last", paid, "last")

    job = await (await start_host(Actor, always_replay=True)).submit(script(three), ACTOR)
    assert await job.result() == repr((["slow", "quick 1"], "inner 1", "last 1"))
    assert (calls["three"], (await job.status()).attempts, await warnings_of(job)) == (4, 1, ())
