"""Signals, sleeps and suspension through the public API."""

from __future__ import annotations

import asyncio
import gc
from contextlib import aclosing, suppress
from datetime import timedelta

import pytest
from autogen_core import AgentId, UnknownPayload

from tests.support.clusters import eventually
from tests.unit.runtime.durable.steps.scripts import ACTOR, SOLOIST, Actor, calls, paid, reach, script
from tests.unit.runtime.durable.workers import gates
from zmqagents import (
    JobCancelledError,
    JobError,
    JobFinishedError,
    JobNotFoundError,
    Retry,
    SerializationError,
    durable_sleep,
    send_part,
    step,
    wait_for_signal,
)
from zmqagents.runtime.durable.attempt.attempt import Attempt
from zmqagents.runtime.durable.replay import open_waits
from zmqagents.runtime.durable.store import signals


async def approval(agent):
    agent.notes.append("asked")
    quote = await step("quote", paid, "quote")
    return quote, await wait_for_signal("approval", timeout_s=86_400)


async def test_waiting_job_holds_no_turn_and_costs_no_attempt(host, caller):
    async def notes(agent):
        return agent.notes

    job = await caller.submit(script(approval), SOLOIST)
    status = await reach(job, "waiting")
    [wait] = status.waiting_for
    assert (wait.kind, wait.name, wait.deadline - wait.since) == ("signal", "approval", timedelta(days=1))
    assert (status.attempts, status.due, status.host) == (0, wait.deadline, host.config.instance_id)
    assert await caller.send_message(script(notes), SOLOIST) == "[]"
    await job.signal("approval", {"by": "ann"})
    assert await job.result() == repr(("quote 1", {"by": "ann"}))
    status = await job.status()
    assert status.submitted <= status.started <= status.finished == status.updated
    assert (status.attempts, status.waiting_for, await caller.send_message("notes", SOLOIST)) == (1, (), "['asked']")


async def test_waiting_jobs_hold_no_memory(host, monkeypatch):
    monkeypatch.setattr(open_waits, "POLL_S", 0.03)  # a cancelled timer stays in the loop until its time
    for job in [await host.submit(script(approval), AgentId("actor", f"idle {n}")) for n in range(50)]:
        await reach(job, "waiting")

    def attempts():
        gc.collect()
        return sum(type(one) is Attempt and "idle" in one.key for one in gc.get_objects())

    await eventually(lambda: attempts() < 5)  # the store's latest task still has the context of its creator


async def test_early_signals_are_consumed_in_order_and_repeats_are_ignored(host):
    async def three(_):
        await gates["start"].wait()
        return [await wait_for_signal("n") for _ in range(3)]

    job = await host.submit(script(three), ACTOR)
    for value, signal_id in (1, "a"), (2, None), (9, "a"):
        await job.signal("n", value, signal_id=signal_id)
    gates["start"].set()
    await reach(job, "waiting")
    await job.signal("other", 8)
    assert ((await job.status()).state, calls["three"]) == ("waiting", 1)
    await job.signal("n")
    assert await job.result() == "[1, 2, None]"
    await job.signal("n", 1, signal_id="a")
    with pytest.raises(JobFinishedError, match="succeeded"):
        await job.signal("n", 4)


async def test_timeout_is_replayed_although_a_signal_has_come_since(host):
    async def impatient(_):
        try:
            outcome = await wait_for_signal("approval", timeout_s=0.1)
        except TimeoutError:
            outcome = "timeout"
        calls["timed out"] += 1
        return outcome, await wait_for_signal("approval")

    job = await host.submit(script(impatient), ACTOR)
    await eventually(lambda: calls["timed out"])
    await reach(job, "waiting")
    await job.signal("approval", "late")
    assert await job.result() == repr(("timeout", "late"))


async def test_sleep_ends_at_its_first_deadline_on_another_host(host, start_host):
    async def sleepy(_):
        await durable_sleep("nap", 0.5 if calls["sleepy"] == 1 else 3_600)

    job = await host.submit(script(sleepy), ACTOR)
    status = await reach(job, "waiting")
    await host.stop()
    job = (await start_host(Actor)).job(ACTOR, job.id)
    await job.result()
    assert (await job.status()).finished >= status.due


async def test_running_steps_finish_before_the_job_is_suspended(host):
    async def slow():
        await step("first", gates["first"].wait)
        await step("second", paid, "second")

    async def parallel(_):
        return await asyncio.gather(wait_for_signal("go"), slow())

    job = await host.submit(script(parallel), ACTOR)
    await asyncio.sleep(0.1)
    gates["first"].set()
    await reach(job, "waiting")
    assert ([one.name for one in await job.steps()], calls["parallel"]) == (["first", "second"], 1)


async def test_signal_reaches_a_wait_beside_a_running_step(caller):
    async def abortable(_):
        work = asyncio.ensure_future(step("work", gates["never"].wait))
        try:
            return await wait_for_signal("abort")
        finally:
            work.cancel()

    job = await caller.submit(script(abortable), ACTOR)
    await asyncio.sleep(0.1)
    await job.signal("abort", "now")
    assert (await job.result(timeout_s=3), calls["abortable"]) == ("'now'", 1)


async def test_job_that_awaits_a_child_is_not_suspended(host):
    async def child(_):
        await gates["child"].wait()

    async def parent(agent):
        abort = asyncio.ensure_future(wait_for_signal("abort"))
        await (await agent.runtime.submit(script(child), SOLOIST, job_id="c")).result()
        abort.cancel()

    job = await host.submit(script(parent), ACTOR)
    await asyncio.sleep(0.1)
    gates["child"].set()
    assert (await job.result(), calls["parent"]) == ("None", 1)


async def test_handler_that_swallows_the_suspension_gets_no_further(host):
    async def stubborn(_):
        with suppress(BaseException):
            await wait_for_signal("go")
        with suppress(BaseException):
            return await step("after", paid, "after")

    job = await host.submit(script(stubborn), ACTOR)
    await reach(job, "waiting")
    assert not calls["after"]
    await job.signal("go")
    assert await job.result() == repr("after 1")


async def test_wait_that_lost_a_race_loses_it_in_a_replay(host):
    async def race(_):
        names = {asyncio.ensure_future(wait_for_signal(name)): name for name in ("reject", "approve")}
        done, pending = await asyncio.wait(names, return_when=asyncio.FIRST_COMPLETED)
        for loser in pending:
            loser.cancel()
        calls["decided"] += 1
        await wait_for_signal("end")
        return [names[one] for one in done]

    job = await host.submit(script(race), ACTOR)
    await reach(job, "waiting")
    await job.signal("approve")
    await eventually(lambda: calls["decided"])
    await reach(job, "waiting")
    await job.signal("reject")
    await job.signal("end")
    assert await job.result() == "['approve']"


async def test_automatic_retry_replays_an_approval_and_a_manual_one_asks_again(host):
    async def paying(agent):
        result = await approval(agent), await step("pay", paid, "pay")
        if result[0][1] == "stale":
            raise OSError("declined")
        return result

    job = await host.submit(script(paying), SOLOIST, retry=Retry(2, backoff_s=0.001))
    await reach(job, "waiting")
    await job.signal("approval", "stale")
    await reach(job, "failed")
    assert await job.retry(force=True)
    await reach(job, "waiting")
    assert [one.name for one in await job.steps()] == ["quote"]
    await job.signal("approval", "fresh")
    assert await job.result() == repr((("quote 1", "fresh"), "pay 2"))


async def test_waiting_job_can_be_cancelled(host):
    job = await host.submit(script(approval), ACTOR)
    await reach(job, "waiting")
    assert await job.cancel()
    with pytest.raises(JobCancelledError):
        await job.result()
    assert (await job.status()).waiting_for == ()


async def test_bad_signal_raises_and_stores_nothing(caller, data, monkeypatch):
    job = await caller.submit("later", ACTOR, in_s=60)
    with pytest.raises(JobNotFoundError):
        await caller.job(ACTOR, "unknown").signal("go")
    for value in object(), UnknownPayload("Mystery", "application/json", b"{}"):
        with pytest.raises(SerializationError):
            await job.signal("go", value)
    for name, signal_id in ("", None), (3, None), ("go", ""), ("go", 3):
        with pytest.raises((TypeError, ValueError), match="write"):
            await job.signal(name, signal_id=signal_id)
    monkeypatch.setattr(signals, "MAX_SIGNALS", 0)
    with pytest.raises(JobError, match="can receive 0 signals"):
        await job.signal("go")
    assert not [key for key in data.records if key.startswith("journal/")]


@pytest.mark.parametrize("wait", [wait_for_signal, durable_sleep])
async def test_wait_is_refused_outside_a_job_or_with_an_absurd_time(wait):
    with pytest.raises(RuntimeError, match=r"runtime\.submit"):
        await wait("go", 1)
    for time_s in float("-inf"), float("nan"), float("inf"), "1":
        with pytest.raises((TypeError, ValueError), match="number of seconds"):
            await wait("go", time_s)


async def test_late_reader_gets_the_parts_of_a_waiting_job(caller):
    async def chatty(_):
        await send_part("please approve")
        await wait_for_signal("go")

    job = await caller.submit(script(chatty), ACTOR)
    await reach(job, "waiting")
    async with aclosing(job.parts(with_status=True)) as items:
        assert ((await anext(items)).message, (await anext(items)).state) == ("please approve", "waiting")
        await job.signal("go")
        assert [(part.message, part.restarted) async for part in items] == [("please approve", True)]
