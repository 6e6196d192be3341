"""Steps, child jobs and listings through the public API."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from uuid import uuid4

import pytest
from autogen_core import AgentId

from tests.support.clusters import eventually
from tests.support.internals import lifecycle_of, limit_scheduler
from tests.unit.runtime.durable.steps.scripts import ACTOR, SOLOIST, Actor, calls, paid, reach, script
from tests.unit.runtime.durable.workers import gates
from zmqagents import (
    JobCancelledError,
    JobConflictError,
    JobError,
    JobStatus,
    Retry,
    send_part,
    step,
    wait_for_signal,
)
from zmqagents.runtime.durable import retention
from zmqagents.runtime.durable.jobs import handle

QUICKLY = Retry(attempts=3, on=OSError, backoff_s=0.001)


@dataclass
class Quote:
    cents: int


def fail_once():
    calls["failure"] += 1
    if calls["failure"] == 1:
        raise OSError("once")


async def run(runtime, function, agent=ACTOR, **options):
    return await (await runtime.submit(script(function), agent, retry=QUICKLY, **options)).result()


def journal_keys(data):
    return [key for key in data.records if key.startswith("journal/")]


async def test_retry_gets_the_stored_results_of_uncompared_steps(caller):
    async def twice(_):
        results = [await step.options(compare=False)("ask", paid, f"prompt {calls['twice']}") for _ in range(2)]
        results.append(await step("sync", lambda *, base: base + calls["twice"], base=10))
        fail_once()
        return results

    job = await caller.submit(script(twice), ACTOR, retry=QUICKLY)
    assert await job.result() == repr(["prompt 1 1", "prompt 1 2", 11])
    assert [(one.name, one.result) for one in await job.steps()] == [
        ("ask", "prompt 1 1"),
        ("ask#2", "prompt 1 2"),
        ("sync", 11),
    ]


@pytest.mark.parametrize("value", [datetime.now(UTC), Decimal("1.10"), uuid4(), {1, 2}, [uuid4()]])
async def test_result_that_is_no_message_is_replayed(caller, value):
    async def varying(_):
        result = await step("value", paid, "a", value)
        fail_once()
        return result

    job = await caller.submit(script(varying), ACTOR, retry=QUICKLY)
    assert (await job.result(), calls["a"]) == (repr(value), 1)
    assert [one.result for one in await job.steps()] == [value]


async def slow_payment():
    calls["started"] += 1
    await gates["slow"].wait()
    return await step("inner", paid, "payment")


async def test_running_step_is_stored_and_no_other_starts_when_its_sibling_raises(host):
    async def pay_and_notify():
        await step("pay", slow_payment)
        await step("notify", paid, "notice")

    async def siblings(_):
        await asyncio.gather(pay_and_notify(), step("bad", fail_once))

    job = await host.submit(script(siblings), SOLOIST, retry=QUICKLY)
    await eventually(lambda: calls["failure"] and calls["started"])
    assert (await job.status()).state == "running"
    gates["slow"].set()
    await job.result()
    assert [calls[name] for name in ("siblings", "started", "payment", "notice")] == [2, 1, 1, 1]


async def test_cancel_ends_a_step_that_has_outlived_its_failed_handler(host):
    async def siblings(_):
        tasks.append(asyncio.create_task(step("pay", slow_payment)))
        await eventually(lambda: calls["started"])
        fail_once()

    tasks = []
    job = await host.submit(script(siblings), ACTOR, retry=QUICKLY)
    await eventually(lambda: calls["failure"])
    assert await job.cancel()
    await eventually(tasks[0].cancelled)
    assert ((await job.status()).state, calls["payment"]) == ("cancelled", 0)


async def test_new_host_replays_a_result_whose_class_no_handler_names(host, start_host):
    async def quoting(_):
        quote = await step("quote", lambda: Quote(calls["quoting"]))
        await wait_for_signal("go")
        return quote

    job = await host.submit(script(quoting), ACTOR)
    await reach(job, "waiting")
    await host.stop()
    job = (await start_host(Actor)).job(ACTOR, job.id)
    await job.signal("go")
    assert await job.result() == "Quote(cents=1)"


async def test_steps_are_matched_by_name_when_the_code_is_reordered(host):
    async def reordered(_):
        names = "ab" if calls["reordered"] == 1 else "bac"
        results = {name: await step(name, paid, name) for name in names}
        fail_once()
        return results

    assert await run(host, reordered) == repr({"b": "b 1", "a": "a 1", "c": "c 1"})


async def test_names_are_counted_within_the_enclosing_step(host):
    async def outer(name, fails):
        result = await step("inner", paid, name)
        if fails:
            fail_once()
        return result

    async def nested(_):
        return [await step("x", outer, "x", False), await step("y", outer, "y", True), await step("inner", paid, "z")]

    assert await run(host, nested) == repr(["x 1", "y 1", "z 1"])


async def test_parallel_steps_share_writes(host, data):
    async def fan_out(_):
        results = await asyncio.gather(*(step(f"item-{n}", paid, f"item {n}", n) for n in range(300)))
        fail_once()
        return sum(results)

    assert await run(host, fan_out) == repr(sum(range(300)))
    assert {calls[f"item {n}"] for n in range(300)} == {1}


async def test_equal_names_from_consecutive_tasks_are_counted(host):
    async def consecutive(_):
        return [await step("ask", paid, "a")] + [await asyncio.ensure_future(step("ask", paid, "a")) for _ in range(2)]

    assert await run(host, consecutive) == repr(["a 1", "a 2", "a 3"])


async def test_step_only_calls_its_function_outside_a_job(host, data):
    async def plain(_):
        return await step("ask", paid, "a")

    async def calling(agent):
        return await agent.send_message(script(plain), SOLOIST)

    assert await step("sum", sum, [1, 2]) == 3
    assert await host.send_message(script(plain), ACTOR) == repr("a 1")
    await run(host, calling)
    assert not journal_keys(data)


@pytest.mark.parametrize(
    ("arguments", "error", "text"),
    [
        (("", int), ValueError, "name=''"),
        ((int, int), TypeError, "name="),
        (("a", 3), TypeError, "function=3"),
    ],
)
async def test_bad_step_raises_and_stores_nothing(start_host, data, arguments, error, text):
    async def bad(_):
        with pytest.raises(error, match=text):
            await step(*arguments)

    assert await run(await start_host(Actor, max_message_bytes=1 << 20), bad) == "None"
    assert not journal_keys(data)


async def test_step_beyond_the_limit_does_not_run(host, monkeypatch):
    async def endless(_):
        while True:
            await step("ask", paid, "a")

    monkeypatch.setattr("zmqagents.runtime.durable.replay.journal.MAX_STEPS", 3)
    with pytest.raises(JobError, match="can have 3 steps"):
        await run(host, endless)
    assert calls["a"] == 3


async def test_replay_sends_the_parts_of_a_step_again(caller):
    async def speak():
        await send_part("one")
        await step("inner", send_part, "two")

    async def speaking(_):
        await step("speak", speak)
        await wait_for_signal("go")
        await send_part("three")

    job, seen = await caller.submit(script(speaking), ACTOR), []
    async for part in job.parts(with_status=True):
        seen.append(part.state if isinstance(part, JobStatus) else (part.message, part.restarted))
        if seen[-1] == "waiting":
            await job.signal("go")
    assert seen == [("one", False), ("two", False), "waiting", ("one", True), ("two", False), ("three", False)]


async def test_reader_of_parts_learns_of_a_pending_retry(caller):
    async def failing(_):
        await send_part("one")
        fail_once()

    job = await caller.submit(script(failing), ACTOR, retry=Retry(backoff_s=60))
    status = await anext(one async for one in job.parts(with_status=True) if isinstance(one, JobStatus))
    assert (status.state, status.last_error) == ("queued", "OSError: once")
    assert (status.due - status.updated).total_seconds() >= 60


async def test_step_waits_out_an_outage(host, data):
    async def ask():
        data.is_away = True
        asyncio.get_running_loop().call_later(0.1, setattr, data, "is_away", False)
        return await paid("a")

    async def unlucky(_):
        return await step("ask", ask)

    assert await run(host, unlucky) == repr("a 1")
    assert calls["unlucky"] == 1


async def test_attempt_that_lost_its_record_stores_no_step(host, data):
    async def outlived(_):
        await step("slow", gates["slow"].wait)
        calls["after"] += 1

    job = await host.submit(script(outlived), ACTOR)
    await eventually(lambda: calls["outlived"])
    data.records.clear()
    gates["slow"].set()
    await eventually(lambda: not lifecycle_of(host).running.durable.executor)
    assert (journal_keys(data), calls["after"], job.id in str(data.records)) == ([], 0, False)


async def test_attempt_timeout_raises_a_timeout_that_retry_can_cover(host):
    async def hanging(_):
        await step("ask", paid, "a")
        await gates["never"].wait()

    job = await host.submit(script(hanging), ACTOR, attempt_timeout_s=0.05, retry=Retry(2, TimeoutError, 0.001))
    with pytest.raises(TimeoutError, match=r"attempt_timeout_s=0\.05"):
        await job.result()
    assert ((await job.status()).attempts, calls["a"]) == (2, 1)


@pytest.mark.parametrize("timeout_s", [0, -1, float("nan"), "3"])
async def test_absurd_attempt_timeout_is_refused(host, timeout_s):
    with pytest.raises((ValueError, TypeError), match="attempt_timeout_s="):
        await host.submit("x", ACTOR, attempt_timeout_s=timeout_s)


async def test_first_message_of_a_child_stands_in_later_attempts_only(host):
    async def child(_):
        return await paid("child")

    async def parent(agent):
        job = await agent.runtime.submit(f"{script(child)} {calls['parent']}", SOLOIST, job_id="c")
        if calls["parent"] == 1:
            with pytest.raises(JobConflictError):
                await agent.runtime.submit("child other", SOLOIST, job_id="c")
        await job.result()
        fail_once()
        return await job.message()

    assert await run(host, parent) == repr("child 1")
    with pytest.raises(JobConflictError):
        await run(host, parent, AgentId("actor", "another"))


async def test_records_of_a_job_are_retained_until_it_ends_and_then_expire(start_host, data, monkeypatch):
    async def child(_):
        pass

    async def parent(agent):
        await step("ask", paid, "a")
        await (await agent.runtime.submit(script(child), ACTOR, job_id="c", retention_s=0.01)).result()
        await wait_for_signal("go")

    def due_times():
        return {record.key: record.due_ms for record in data.records.values() if record.queue == "owned"}

    calls.clear()
    limit_scheduler(monkeypatch, sweep_s=0.01)
    monkeypatch.setattr(retention, "MAX_PAUSE_MS", 1)
    job = await (await start_host(Actor)).submit(script(parent), ACTOR, retention_s=0.05)
    await reach(job, "waiting")
    before = due_times()
    await eventually(lambda: all(due_times()[key] > due_ms for key, due_ms in before.items()))
    await job.signal("go")
    await eventually(lambda: not any(key.startswith(("journal/", "message/")) for key in data.records))
    assert (len(before), calls["parent"], calls["a"], calls["child"]) == (2, 2, 1, 1)


async def test_forget_deletes_steps_and_signals(host, data):
    async def waiting(_):
        await step("ask", paid, "a")
        await wait_for_signal("go")

    job = await host.submit(script(waiting), ACTOR, job_id="1")
    await reach(job, "waiting")
    await job.signal("other")
    await host.forget(ACTOR)
    assert not journal_keys(data)


async def test_jobs_are_listed_newest_first_with_a_filter_and_a_cursor(caller, monkeypatch):
    async def listed(**options):
        return [job async for job in caller.jobs(ACTOR, **options)]

    monkeypatch.setattr(handle, "FIRST_LISTED", 2)
    for job_id in "caebd":
        await caller.submit(f"message {job_id}", ACTOR, job_id=job_id, in_s=60)
    await caller.submit("other", AgentId("actor", "10"), in_s=60)
    await caller.job(ACTOR, "e").cancel()
    jobs = await listed()
    assert [job.id for job in jobs] == list("dbeac")
    assert [job.id for job in await listed(state="queued", after=jobs[0].cursor)] == list("bac")
    [cancelled] = await listed(state=("cancelled", "failed"))
    assert (cancelled.listed_status, await cancelled.message()) == (await cancelled.status(), "message e")
    with pytest.raises(JobCancelledError):
        await cancelled.result()
    for options in ({"state": "done"}, {"after": "x"}):
        with pytest.raises(ValueError, match="write"):
            await listed(**options)
