"""A step's next try gets the responses and the children of the previous one, which is wrong for some steps."""

from __future__ import annotations

import asyncio
from functools import partial
from uuid import uuid4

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
    why_blocked,
)
from zmqagents import Retry, step
from zmqagents.runtime.durable.replay import step_calls

AGAIN = Retry(attempts=3, backoff_s=0)


async def counted(_):
    return await paid("applied")


def ask(agent, text, **options):
    return agent.send_message(f"{script(counted)} {text}", SOLOIST, **options)


async def hang_once():
    if await paid("work") == "work 1":
        await asyncio.Event().wait()


async def locking(agent, new_id=lambda: None):
    await ask(agent, "take", message_id=new_id())
    try:
        await hang_once()
    finally:
        await ask(agent, "give", message_id=new_id())


async def polling(agent, new_id=lambda: None):
    for _ in range(2):
        await ask(agent, "ready?", message_id=new_id())
    await hang_once()


async def two_calls(agent):
    await ask(agent, "debit")
    await ask(agent, "credit")
    await hang_once()


def cut_off_by_attempt(host, function, *arguments):
    work = script(lambda agent: step("work", function, agent, *arguments))
    return host.submit(work, ACTOR, attempt_timeout_s=1, retry=AGAIN)


def cut_off_by_handler(host, function):
    return host.submit(script(lambda agent: asyncio.wait_for(step("work", function, agent), 1)), ACTOR, retry=AGAIN)


@pytest.mark.parametrize("cut_off", [cut_off_by_attempt, cut_off_by_handler])
@pytest.mark.parametrize(("changed", "applied"), [("keep", 1), ("run", 2)])
async def test_step_that_has_released_its_lock_is_blocked_before_it_goes_on(host, cut_off, changed, applied):
    job = await cut_off(host, locking)
    assert "step 'work' made a call while it was cut off" in await why_blocked(job)
    assert calls["work"] == 1
    await job.resume(changed=changed)
    await job.result()
    assert calls["counted take"] == applied


async def test_poll_keeps_its_ids_after_a_crash(start_host, kill):
    await start_host(Soloist)
    first = await start_host(Actor, drain_timeout_s=0)
    job = await first.submit(script(lambda agent: step("work", polling, agent)), ACTOR)
    await eventually(lambda: calls["work"])
    kill(first)
    await (await start_host(Actor)).job(ACTOR, job.id).result()
    assert calls["applied"] == 2


async def test_lock_is_blocked_after_its_worker_has_stopped(start_host):
    await start_host(Soloist)
    first = await start_host(Actor, drain_timeout_s=0.1)
    job = await first.submit(script(lambda agent: step("work", locking, agent)), ACTOR)
    await eventually(lambda: calls["work"])
    second = await start_host(Actor)
    await first.stop()
    assert "made a call while it was cut off" in await why_blocked(second.job(ACTOR, job.id))


@pytest.mark.parametrize("function", [locking, polling])
async def test_fresh_ids_ask_again(host, function):
    job = await cut_off_by_attempt(host, function, lambda: uuid4().hex)
    assert (await job.result(), calls["applied"]) == ("None", 4)


@pytest.mark.parametrize("function", [locking, polling])
async def test_steps_own_timeout_asks_again(host, function):
    job = await host.submit(script(lambda agent: step.options(timeout_s=1, retry=AGAIN)("a", function, agent)), ACTOR)
    assert (await job.result(), calls["applied"]) == ("None", 4)


async def test_different_calls_are_applied_once(host):
    assert (await (await cut_off_by_attempt(host, two_calls)).result(), calls["applied"]) == ("None", 2)


async def test_step_that_would_send_another_message_is_blocked_until_an_operator_runs_it(host):
    async def stamped(agent):
        await ask(agent, f"debit at {calls['<lambda>']}")
        await hang_once()

    job = await cut_off_by_attempt(host, stamped)
    assert "step 'work' would send soloist/1 another message" in await why_blocked(job)
    await job.resume(changed="keep")
    assert ("There is no outcome to keep" in await why_blocked(job), calls["applied"]) == (True, 1)
    await job.resume(changed="run")
    await job.result()
    assert calls["applied"] == 2


async def test_concurrent_calls_of_a_step_may_come_in_another_order(host):
    async def later(agent, text, delay_s):
        await asyncio.sleep(delay_s)
        await ask(agent, text)

    async def both(agent):
        delays = (0, 5) if calls["<lambda>"] == 1 else (0.2, 0)
        await asyncio.gather(later(agent, "debit", delays[0]), later(agent, "credit", delays[1]))

    assert (await (await cut_off_by_attempt(host, both)).result(), calls["applied"]) == ("None", 2)


async def test_call_that_the_callee_may_have_forgotten_blocks_its_step(host, monkeypatch):
    monkeypatch.setattr(step_calls, "OUTCOMES_KEPT_S", 0.5)
    assert "the callee may have forgotten it" in await why_blocked(await cut_off_by_attempt(host, two_calls))
    assert calls["applied"] == 2


async def test_step_that_never_runs_again_blocks_nothing(host):
    job = await host.submit(script(lambda agent: step("work", locking, agent)), ACTOR, attempt_timeout_s=1)
    assert not (await reach(job, "failed")).warnings


# -- children


async def draft(agent, new_id=lambda: None):
    child = await agent.runtime.submit(script(counted), SOLOIST, job_id=new_id())
    if await child.result() == "'applied 1'":
        raise ValueError("the draft is unusable")


@pytest.mark.parametrize(("of_step", "of_job"), [(AGAIN, None), (None, AGAIN)])
async def test_retry_that_rejects_the_same_child_says_so_in_its_error(host, of_step, of_job):
    editor = script(lambda agent: step.options(retry=of_step)("draft", draft, agent))
    status = await reach(await host.submit(editor, ACTOR, retry=of_job), "failed")
    assert ("fresh job_id" in status.last_error, calls["applied"]) == (True, 1)


@pytest.mark.parametrize("is_step", [False, True])
async def test_fresh_job_id_gets_another_child(host, is_step):
    async def editor(agent):
        work = partial(draft, agent, lambda: uuid4().hex)
        await (step.options(retry=AGAIN)("draft", work) if is_step else work())

    await (await host.submit(script(editor), ACTOR, retry=None if is_step else AGAIN)).result()
    assert calls["applied"] == 2


async def test_retry_that_succeeds_with_the_same_child_gets_no_warning(host):
    async def publish(agent):
        await (await agent.runtime.submit(script(counted), SOLOIST)).result()
        await flaky("upload", 2)

    job = await host.submit(script(lambda agent: step.options(retry=AGAIN)("publish", publish, agent)), ACTOR)
    assert ((await reach(job, "succeeded")).warnings, calls["applied"]) == ((), 1)
