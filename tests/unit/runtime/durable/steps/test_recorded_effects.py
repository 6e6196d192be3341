"""A job's calls, events and reminders outside steps happen once, although its handler is replayed."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from uuid import uuid4

import pytest
from autogen_core import AgentId, CancellationToken
from pydantic import BaseModel

from tests.support.clusters import eventually
from tests.unit.runtime.durable.books import BOOK, NOTES, Book, Note
from tests.unit.runtime.durable.steps.scripts import (
    ACTOR,
    SOLOIST,
    Actor,
    Soloist,
    after_a_wait,
    calls,
    flaky,
    paid,
    reach,
    script,
    scripts,
    signalled,
    why_blocked,
)
from tests.unit.runtime.durable.workers import gates, started
from zmqagents import Retry, durable_sleep, patched, send_part, step, wait_for_signal
from zmqagents.runtime.durable.core import entries
from zmqagents.runtime.durable.replay import effects, journal

AGAIN = Retry(attempts=3, backoff_s=0)
CALLEE = AgentId("actor", "callee")


@pytest.fixture
async def host(start_host):
    return await start_host(Actor, Soloist, Book)


def call(agent, name, delay_s=0, failures=0, **options):
    """Call an agent that counts the call under this name."""

    async def callee(_):
        await asyncio.sleep(delay_s)
        return await flaky(f"{name}!", failures)

    scripts[name] = callee
    return agent.send_message(name, CALLEE, **options)


def announce(agent, number, **options):
    return agent.runtime.publish_message(Note(number), NOTES, sender=agent.id, **options)


async def noted(host):
    await asyncio.sleep(1)
    return (await host.agent_save_state(BOOK))["numbers"]


# -- calls


@pytest.mark.parametrize("agent", [ACTOR, SOLOIST], ids=["shared", "per_agent=1"])
async def test_equal_calls_are_each_made_once_and_keep_their_responses(host, agent):
    async def withdrawing(agent):
        responses = []
        for _ in range(3):
            responses.append(await call(agent, "take", message_id=uuid4().hex))
            await durable_sleep("pause", 0.1)
        return responses

    job = await host.submit(script(withdrawing), agent)
    assert (await job.result(), calls["take"]) == (repr([f"'take! {number}'" for number in (1, 2, 3)]), 3)


async def test_exception_of_a_call_is_replayed(host):
    async def trying(agent):
        with pytest.raises(ConnectionError) as caught:
            await call(agent, "take", failures=1)
        return type(caught.value), str(caught.value)

    first, replayed = await after_a_wait(host, trying)
    assert (replayed, calls["take"]) == (first, 1)


async def test_record_has_the_response_and_the_message_as_they_were(host):
    class Lister(Actor):
        async def on_message_impl(self, message, ctx):
            calls["list"] += 1
            return [len(message)]

    async def listing(agent):
        question = ["first"]
        answer = await agent.send_message(question, AgentId("lister", "1"))
        question.append("second")
        answer.append("own")
        return answer

    await Lister.register(host, "lister", Lister)
    assert (await after_a_wait(host, listing), calls["list"]) == (([1, "own"], [1, "own"]), 1)


@dataclass
class Tally:
    count: int


class TallyModel(BaseModel):
    count: int


@pytest.mark.parametrize("cls", [Tally, TallyModel])
async def test_flat_message_and_response_are_recorded_as_they_were(host, cls):
    class Doubler(Actor):
        async def on_message_impl(self, message, ctx):
            calls["double"] += 1
            return cls(count=2 * message.count)

    async def doubling(agent):
        question = cls(count=1)
        answer = await agent.send_message(question, AgentId("doubler", "1"))
        question.count += 1
        answer.count += 1
        return answer

    await Doubler.register(host, "doubler", Doubler)
    assert (await after_a_wait(host, doubling), calls["double"]) == ((cls(count=3), cls(count=3)), 1)


async def test_race_of_calls_and_a_step_has_the_same_order_in_a_replay(host):
    async def racing(agent):
        racers = [call(agent, "slow", 0.3), step("middle", asyncio.sleep, 0.2, "middle"), call(agent, "quick", 0.1)]
        return [await racer for racer in asyncio.as_completed(racers)]

    assert await after_a_wait(host, racing) == (["'quick! 1'", "middle", "'slow! 1'"],) * 2


@pytest.mark.parametrize("by", ["timeout", "token"])
async def test_call_that_the_handler_gave_up_is_not_made_again(host, by):
    async def impatient(agent):
        token = CancellationToken()
        asyncio.get_running_loop().call_later(0.2, token.cancel)
        with suppress(TimeoutError, asyncio.CancelledError):
            if by == "token":
                return await call(agent, "slow", 5, cancellation_token=token)
            return await asyncio.wait_for(call(agent, "slow", 5), 0.2)
        return "gave up"

    assert (await after_a_wait(host, impatient), calls["slow"]) == (("gave up", "gave up"), 1)


@pytest.mark.parametrize("count", [1, 3], ids=["left early", "read"])
async def test_stream_is_replayed_with_its_parts(host, count):
    async def teller(_):
        for word in "ab":
            await send_part(word)
        await asyncio.sleep(0.1)
        return "end"

    async def listening(agent):
        heard = []
        async with agent.runtime.stream(script(teller), CALLEE) as parts:
            async for part in parts:
                heard.append(part)
                if len(heard) == count:
                    return heard
            return [*heard, await parts.answer()]

    assert (await after_a_wait(host, listening), calls["teller"]) == ((["a", "b", "'end'"][:count],) * 2, 1)


async def test_call_beside_a_wait_delays_the_suspension(host):
    job = await signalled(host, lambda agent: asyncio.gather(call(agent, "slow", 2), wait_for_signal("go")))
    assert (await job.result(), calls["slow"]) == (repr(["'slow! 1'", None]), 1)


async def test_lock_is_held_through_a_suspension_and_released_once(host):
    async def locking(agent):
        await call(agent, "lock")
        try:
            await wait_for_signal("go")
        finally:
            await call(agent, "unlock")

    job = await host.submit(script(locking), ACTOR)
    await reach(job, "waiting")
    assert calls["unlock"] == 0
    await job.signal("go")
    await job.result()
    assert (calls["lock"], calls["unlock"]) == (1, 1)


async def test_call_before_a_finished_step_survives_a_crash(start_host, kill):
    async def ordering(agent):
        await call(agent, "take")
        await step("book", paid, "book")
        await step("hang", gates["hang"].wait)

    first = await start_host(Actor, drain_timeout_s=0)
    job = await first.submit(script(ordering), ACTOR)
    await eventually(lambda: "hang" in gates)
    kill(first)
    gates["hang"].set()
    await (await start_host(Actor)).job(ACTOR, job.id).result()
    assert calls["take"] == 1


async def test_job_without_steps_or_waits_stores_nothing_of_its_effects(host, data):
    async def plain(agent):
        await call(agent, "take")
        await announce(agent, 1)

    await (await host.submit(script(plain), ACTOR)).result()
    assert not [key for key in data.records if key.startswith("journal/")]


async def test_records_do_not_count_as_steps(host, monkeypatch):
    async def chatty(agent):
        for _ in range(5):
            await call(agent, "take")
        await step("book", paid, "book")

    for module in (entries, journal):
        monkeypatch.setattr(module, "MAX_STEPS", 2)
    await after_a_wait(host, chatty)
    assert calls["take"] == 5


@pytest.mark.parametrize("limit", ["MAX_HELD_BYTES", "MAX_EFFECTS"])
async def test_call_beyond_a_limit_blocks_only_a_replay(host, monkeypatch, limit):
    async def large(agent):
        await call(agent, "first")
        await call(agent, "second")
        await wait_for_signal("go")

    monkeypatch.setattr(effects, "MAX_DEFERRED_BYTES", 0)
    monkeypatch.setattr(effects, limit, {"MAX_HELD_BYTES": 15, "MAX_EFFECTS": 1}[limit])
    job = await signalled(host, large)
    assert "the call to actor/callee" in await why_blocked(job)
    await job.resume(changed="run")
    await job.result()
    assert (calls["first"], calls["second"]) == (1, 2)


# -- other calls in a replay


@pytest.mark.parametrize("is_concurrent", [False, True])
@pytest.mark.parametrize(("changed", "response"), [("keep", "take-1! 1"), ("run", "take-2! 1")])
async def test_call_with_another_message_is_blocked_until_an_operator_decides(host, is_concurrent, changed, response):
    async def varying(agent):
        work = call(agent, f"take-{min(calls['varying'], 2)}")
        answer = await (asyncio.ensure_future(work) if is_concurrent else work)
        await wait_for_signal("go")
        await durable_sleep("replay", 0.1)
        return answer

    job = await signalled(host, varying)
    assert "the call to actor/callee has another message" in await why_blocked(job)
    assert calls["take-2"] == 0
    await job.resume(changed=changed)
    assert response in await job.result()
    assert (calls["take-1"], calls["take-2"]) == (1, int(changed == "run"))


@pytest.mark.parametrize("attempt", [1, 2], ids=["removed", "added"])
async def test_call_that_only_one_attempt_makes_blocks_the_job(host, attempt):
    async def changing(agent):
        if calls["changing"] == attempt:
            await call(agent, "take")
        await step("book", paid, "book")
        await wait_for_signal("go")

    assert "the call to actor/callee" in await why_blocked(await signalled(host, changing))
    assert calls["take"] == int(attempt == 1)


async def test_call_that_a_gathered_task_no_longer_makes_blocks_the_job(host):
    async def branch(agent):
        await (call(agent, "pay") if calls["<lambda>"] == 1 else step("reject", paid, "reject"))

    await why_blocked(await signalled(host, lambda agent: asyncio.gather(branch(agent), wait_for_signal("go"))))
    assert (calls["pay"], calls["reject"]) == (1, 0)


async def test_patched_knows_that_a_job_has_passed_a_call(host):
    async def changing(agent):
        if calls["changing"] > 1 and await patched("check"):
            await call(agent, "check")
        await call(agent, "take")
        await wait_for_signal("go")

    await (await signalled(host, changing)).result()
    assert (calls["check"], calls["take"]) == (0, 1)


async def test_heartbeat_of_a_background_task_blocks_nothing(host):
    async def beat(agent):
        while True:
            await call(agent, "beat")
            await announce(agent, 0)
            await asyncio.sleep(1)

    async def working(agent):
        beating = asyncio.ensure_future(beat(agent))
        await step("work", asyncio.sleep, 5)
        beating.cancel()
        await wait_for_signal("go")
        return await step("last", paid, "last")

    assert await (await signalled(host, working)).result() == "'last 1'"


# -- retries


async def test_retry_repeats_only_the_calls_after_the_last_finished_step(host):
    async def ordering(agent):
        await call(agent, "before")
        await step("book", paid, "book")
        await call(agent, "after")
        await agent.runtime.submit("never", SOLOIST, in_s=3_600)
        await step("ship", flaky, "ship", 2)

    await (await host.submit(script(ordering), ACTOR, retry=AGAIN)).result()
    assert (calls["before"], calls["after"], len([job async for job in host.jobs(SOLOIST)])) == (1, 3, 1)


def locked_around(*names, before=()):
    async def locking(agent):
        for name in before:
            await step(name, paid, name)
        await call(agent, "lock")
        try:
            for name in names:
                await step(name, flaky, name, int(name == names[-1]))
        finally:
            await call(agent, "unlock")

    return script(locking)


@pytest.mark.parametrize("before", [(), ("load",)])
async def test_retry_takes_its_lock_again_if_no_step_has_finished_under_it(host, before):
    await (await host.submit(locked_around("render", before=before), ACTOR, retry=AGAIN)).result()
    assert (calls["lock"], calls["unlock"]) == (2, 2)


@pytest.mark.parametrize(("changed", "locks"), [("keep", 1), ("run", 2)])
async def test_retry_that_would_skip_a_released_lock_is_blocked(host, changed, locks):
    job = await host.submit(locked_around("load", "render"), ACTOR, retry=AGAIN)
    assert "the call to actor/callee followed a failure" in await why_blocked(job)
    assert (calls["render"], calls["lock"]) == (1, 1)
    await job.resume(changed=changed)
    await job.result()
    assert (calls["load"], calls["lock"]) == (1, locks)


async def test_resumed_job_that_would_skip_a_released_lock_is_blocked(host):
    job = await host.submit(locked_around("load", "render"), ACTOR)
    await reach(job, "failed")
    await job.resume()
    assert "followed a failure" in await why_blocked(job)


async def test_retry_after_a_refund_by_a_call_is_blocked(host):
    async def saga(agent):
        await step("charge", paid, "charge")
        try:
            await step("ship", flaky, "ship")
        except ConnectionError:
            await call(agent, "refund")
            raise

    assert "followed a failure" in await why_blocked(await host.submit(script(saga), ACTOR, retry=AGAIN))
    assert calls["ship"] == 1


async def test_retry_after_the_refund_of_a_failed_call_is_blocked(host):
    async def saga(agent):
        await step("charge", paid, "charge")
        try:
            await call(agent, "ship", failures=1)
        except ConnectionError:
            await call(agent, "refund")
            raise

    assert "followed a failure" in await why_blocked(await host.submit(script(saga), ACTOR, retry=AGAIN))
    assert calls["ship"] == 1


async def test_fallback_call_does_not_block_a_retry(host):
    async def asking(agent):
        await call(agent, "load")
        await step("book", paid, "book")
        try:
            await call(agent, "primary", failures=1)
        except ConnectionError:
            await call(agent, "backup", failures=1)

    await (await host.submit(script(asking), ACTOR, retry=AGAIN)).result()
    assert (calls["load"], calls["primary"], calls["backup"]) == (1, 2, 1)


async def test_late_signal_does_not_rerun_a_job_that_has_acted_on_its_timeout(host):
    async def expiring(agent):
        try:
            await wait_for_signal("answer", timeout_s=0)
        except TimeoutError:
            await call(agent, "expire")
            await gates["late"].wait()
        else:
            await call(agent, "accept")

    job = await host.submit(script(expiring), ACTOR)
    await eventually(lambda: "late" in gates)
    await job.signal("answer")
    gates["late"].set()
    await job.result()
    assert (calls["expire"], calls["accept"]) == (1, 0)


# -- events and reminders


async def test_equal_events_around_waits_each_arrive_once(host):
    async def ticking(agent):
        for _ in range(3):
            await announce(agent, 7)
            await durable_sleep("pause", 0.1)

    await (await host.submit(script(ticking), ACTOR)).result()
    assert (await noted(host), started) == ([7, 7, 7], [7, 7, 7])


def announcing(*versions):
    async def announcer(agent):
        await versions[min(calls["announcer"], len(versions)) - 1](agent)
        await step("book", paid, "book")
        await wait_for_signal("go")
        await durable_sleep("replay", 0.1)

    return announcer


def notes(*numbers, **options):
    async def publish(agent):
        for number in numbers:
            await announce(agent, number, **options)

    return publish


def moved(number):
    return lambda agent: step.options(compare=False)("announce", announce, agent, number)


@pytest.mark.parametrize(
    ("old", "new", "arrived"),
    [
        (notes(), notes(1), [1]),
        (notes(1), notes(2, 1), [1, 2]),
        (notes(1), moved(2), [1]),
        (notes(1, message_id="note-1"), notes(2, message_id="note-1"), [1]),
    ],
    ids=["added", "added before its like", "moved into a step", "named"],
)
async def test_deploy_may_add_move_or_name_an_event(host, old, new, arrived):
    await (await signalled(host, announcing(old, new))).result()
    assert await noted(host) == arrived


@pytest.mark.parametrize(("changed", "arrived"), [("keep", [1]), ("run", [1, 2])])
async def test_changed_event_is_blocked_until_an_operator_decides(host, changed, arrived):
    job = await signalled(host, announcing(notes(1), notes(2)))
    assert "the event Note for notes/1 has another message" in await why_blocked(job)
    assert await noted(host) == [1]
    await job.resume(changed=changed)
    await job.result()
    assert await noted(host) == arrived


async def test_event_of_a_wrong_branch_is_not_sent(host):
    job = await signalled(host, announcing(lambda _: step("accept", paid, "accept"), notes(2)))
    await why_blocked(job)
    assert started == []


async def test_new_uncompared_step_does_not_take_the_record_of_an_event_that_stays(host):
    async def new(agent):
        await step.options(compare=False)("check", paid, "check")
        await announce(agent, 1)

    assert "step 'check' was added" in await why_blocked(await signalled(host, announcing(notes(1), new)))
    assert await noted(host) == [1]


async def test_reminder_is_set_once_and_keeps_its_name(host):
    first, replayed = await after_a_wait(host, lambda agent: agent.runtime.remind(CALLEE, "never", in_s=3_600))
    assert [reminder.name for reminder in await host.reminders(CALLEE)] == [first] == [replayed]


async def test_replay_does_not_cancel_a_reminder_that_was_set_again(host):
    async def moving(agent):
        await agent.runtime.cancel_reminder(CALLEE, "due")
        await agent.runtime.remind(CALLEE, "never", in_s=3_600, name="due")

    await after_a_wait(host, moving)
    assert [reminder.name for reminder in await host.reminders(CALLEE)] == ["due"]
