"""Cancelling with a clean-up, waiting for jobs, handing over, and what a suspension must not lose."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest
from autogen_core import AgentId, MessageContext, rpc

from tests.support.clusters import eventually, within
from tests.support.internals import lifecycle_of, limit_scheduler
from tests.unit.runtime.durable.books import NOTES, Book, Note
from tests.unit.runtime.durable.steps.scripts import ACTOR, SOLOIST, Actor, Soloist, calls, paid, reach, script
from tests.unit.runtime.durable.workers import gates
from zmqagents import (
    JobCancelledError,
    JobFinishedError,
    Retry,
    concurrency,
    durable_sleep,
    interleave,
    step,
    wait_for_job,
    wait_for_signal,
)
from zmqagents.runtime.dispatch import ordering
from zmqagents.runtime.durable.attempt import handler
from zmqagents.runtime.durable.core import transitions as t

HELPER = AgentId("actor", "helper")


async def gated(name):
    calls[f"{name} began"] += 1
    await gates[name].wait()
    return await paid(name)


def is_idle(runtime):
    return not lifecycle_of(runtime).running.durable.executor


# -- cancelling


async def test_suspension_does_not_cancel_the_child_that_a_clean_up_would(host):
    async def child(_):
        return await wait_for_signal("go")

    async def parent(agent):
        job = await agent.runtime.submit(script(child), HELPER, job_id="child")
        try:
            return await wait_for_job(job)
        except asyncio.CancelledError:
            await job.cancel()
            raise

    job = await host.submit(script(parent), ACTOR)
    await reach(job, "waiting")
    await reach(host.job(HELPER, "child"), "waiting")
    await job.cancel()
    await reach(host.job(HELPER, "child"), "cancelled")


async def test_job_that_is_cancelled_after_its_last_step_says_so(host):
    async def ship(_):
        await step("ship", paid, "ship")
        if calls["ship"] == 2:  # the step's call, and the first attempt
            await wait_for_signal("go")

    job = await host.submit(script(ship), ACTOR)
    await reach(job, "waiting")
    await job.cancel()
    await eventually(lambda: calls["ship"] == 3 and is_idle(host))
    assert (await job.status()).last_error == t.CANCELLED_LATE


@pytest.mark.parametrize(("place", "missed"), [("first", "'reserve'"), ("before the wait", "'go'")])
async def test_clean_up_that_a_new_step_prevents_is_reported(host, caplog, place, missed):
    added = None

    async def book(_):
        if added == "first":
            await step("audit", paid, "audit")
        await step("reserve", paid, "reserve")
        if added == "before the wait":
            await step("audit", paid, "audit")
        try:
            await wait_for_signal("go")
        except asyncio.CancelledError:
            await step("release", paid, "release")
            raise

    job = await host.submit(script(book), ACTOR)
    await reach(job, "waiting")
    added = place
    await job.cancel()
    await eventually(lambda: "before it had reached" in caplog.text and is_idle(host))
    assert missed in (await job.status()).last_error
    assert (calls["audit"], calls["release"]) == (0, 0)


def booking(unfinished):
    async def book(_):
        seat = await step("reserve", paid, "reserve")
        try:
            await unfinished()
            await step("after", paid, "after")
        finally:
            await step("release", gated, f"release {seat}")

    return script(book)


async def fail():
    raise ConnectionError


UNFINISHED = {
    "waiting": lambda: wait_for_signal("paid"),
    "running": lambda: step("print", gated, "print"),
    "pausing": lambda: step.options(retry=Retry(backoff_s=3_600))("print", fail),
    "outside steps": lambda: gated("print"),
}


@pytest.mark.parametrize("state", UNFINISHED)
async def test_cancelled_job_is_cancelled_at_once_and_then_cleans_up(host, caller, state):
    job = await caller.submit(booking(UNFINISHED[state]), ACTOR)
    await (reach(job, "waiting") if state in ("waiting", "pausing") else eventually(lambda: calls["print began"]))
    assert not calls["release reserve 1 began"]
    result = asyncio.ensure_future(job.result())
    assert await job.cancel()
    await eventually(lambda: calls["release reserve 1 began"])
    for waiting in (result, job.result()):
        with pytest.raises(JobCancelledError):
            await within(waiting)
    with pytest.raises(JobFinishedError, match="cancelled"):
        await job.signal("paid")
    assert [one.listed_status.state async for one in caller.jobs(ACTOR, state="cancelled")] == ["cancelled"]
    assert await job.cancel()
    gates["release reserve 1"].set()
    await eventually(lambda: is_idle(host))
    assert ([one.name for one in await job.steps()], calls["after"]) == (["reserve", "release"], 0)


async def test_clean_up_continues_after_a_crash(start_host, kill, monkeypatch):
    async def book(_):
        try:
            await step("print", gated, "print")
        except asyncio.CancelledError:
            await step("refund", paid, "refund")
            await step("release", gated, "release")
            raise

    monkeypatch.setattr(ordering, "PAUSE_S", 0)
    host = await start_host(Actor, drain_timeout_s=0)
    job = await host.submit(script(book), ACTOR)
    await eventually(lambda: calls["print began"])
    await job.cancel()
    await eventually(lambda: calls["release began"])
    kill(host)
    job = (await start_host(Actor)).job(ACTOR, job.id)
    await eventually(lambda: calls["release began"] == 2)
    assert ((await job.status()).state, calls["print began"], calls["refund"]) == ("cancelled", 1, 1)
    gates["release"].set()


async def test_each_task_cleans_up_and_none_carries_on(host):
    async def room(name):
        try:
            await step(f"book {name}", gated, name)
        finally:
            await step(f"release {name}", asyncio.sleep, 0.05 if name == "b" else 0)
            await step(f"log {name}", paid, f"log {name}")

    async def bystander():
        await step("first", paid, "first")
        await gates["between"].wait()
        await step("second", paid, "second")

    async def rooms(_):
        tasks.extend(map(asyncio.ensure_future, (room("background"), bystander())))
        try:
            await asyncio.gather(room("a"), room("b"))
        finally:
            gates["between"].set()

    tasks = []
    job = await host.submit(script(rooms), ACTOR)
    await eventually(lambda: calls["b began"] and calls["first"])
    await job.cancel()
    await eventually(lambda: is_idle(host))
    assert [calls[f"log {name}"] for name in ("a", "b", "background")] == [1, 1, 1]
    assert not calls["second"] or not hasattr(asyncio.Task, "cancelling")


async def test_retry_waits_for_the_clean_up_and_starts_anew(host):
    job = await host.submit(booking(UNFINISHED["waiting"]), ACTOR)
    await reach(job, "waiting")
    await job.cancel()
    retrying = asyncio.ensure_future(job.retry())
    await eventually(lambda: calls["release reserve 1 began"])
    assert not retrying.done()
    gates["release reserve 1"].set()
    assert await retrying
    await reach(job, "waiting")
    assert [one.result for one in await job.steps()] == ["reserve 2"]


async def test_retry_keeps_the_steps_of_a_job_that_had_nothing_to_clean_up(host):
    async def plain(_):
        return await step("quote", paid, "quote"), await wait_for_signal("go")

    job = await host.submit(script(plain), ACTOR)
    await reach(job, "waiting")
    await job.cancel()
    assert await job.retry()
    await job.signal("go", 1)
    assert await job.result() == repr(("quote 1", 1))


@pytest.mark.parametrize("obstacle", ["hangs", "fails"])
async def test_clean_up_that_goes_wrong_leaves_the_job_cancelled_with_the_reason(host, monkeypatch, obstacle):
    async def stubborn(_):
        try:
            await wait_for_signal("go")
        finally:
            await step("release", gates["never"].wait if obstacle == "hangs" else fail)

    monkeypatch.setattr(handler, "CLEANUP_S", 0.5)
    job = await host.submit(script(stubborn), ACTOR)
    await reach(job, "waiting")
    await job.cancel()
    await eventually(lambda: calls["stubborn"] == 2 and is_idle(host))
    status = await job.status()
    assert (status.state, status.last_error.partition(":")[0]) == ("cancelled", "its clean-up failed")


@pytest.mark.parametrize("children", [False, True])
async def test_cancel_reaches_all_descendants_but_not_those_of_the_clean_up(host, caller, children):
    async def leaf(_):
        await wait_for_signal("never")

    async def middle(agent):
        await agent.runtime.submit(script(leaf), HELPER, job_id="grandchild")

    async def parent(agent):
        await wait_for_job(await agent.runtime.submit(script(middle), HELPER, job_id="child"))
        await agent.runtime.submit("leaf", HELPER, job_id="foreign")
        try:
            await step("work", gated, "work")
        finally:
            await agent.runtime.submit("leaf", HELPER, job_id="refund")

    await caller.submit(script(leaf), HELPER, job_id="foreign")
    job = await caller.submit(script(parent), ACTOR)
    await eventually(lambda: calls["work began"])
    assert await job.cancel(children=children)
    await eventually(lambda: is_idle(host))
    assert await job.cancel(children=children)
    cancelled = [one.id async for one in caller.jobs(HELPER, state="cancelled")]
    assert (cancelled, len([one async for one in caller.jobs(HELPER)])) == (["grandchild"] * children, 4)


# -- waiting for jobs


async def child(_):
    return await wait_for_signal("decision")


async def test_parent_is_suspended_until_its_child_wakes_it(caller, monkeypatch):
    async def parent(agent):
        return await wait_for_job(await agent.runtime.submit(script(child), agent.id, job_id="c"))

    monkeypatch.setattr(t, "MIN_RECHECK_MS", 3_600_000)
    job = await caller.submit(script(parent), SOLOIST)
    assert [(one.kind, one.name) for one in (await reach(job, "waiting")).waiting_for] == [("job", "soloist/1 c")]
    await caller.job(SOLOIST, "c").signal("decision", 7)
    assert (await within(job.result()), calls["parent"]) == (repr("7"), 2)


@pytest.mark.parametrize("count", [1, 20])
async def test_job_that_waits_for_strangers_checks_them_without_running(host, data, monkeypatch, count):
    async def watcher(agent):
        return await asyncio.gather(*(wait_for_job(agent.runtime.job(HELPER, str(n))) for n in range(count)))

    monkeypatch.setattr(t, "MIN_RECHECK_MS", 20)
    others = [await host.submit(script(child), HELPER, job_id=str(n)) for n in range(count)]
    job = await host.submit(script(watcher), ACTOR)
    await reach(job, "waiting")
    due_times = set()
    while len(due_times) < 4:
        due_times.add(data.records[job._record_key].due_ms)
        await asyncio.sleep(0.01)
    assert calls["watcher"] == 1
    for other in others:
        await other.signal("decision", 1)
    assert await job.result() == repr(["1"] * count)


async def test_wait_for_a_job_times_out_in_a_job_and_outside(host):
    async def impatient(agent):
        with pytest.raises(TimeoutError, match="did not finish"):
            await wait_for_job(other, timeout_s=0.1)

    other = await host.submit(script(child), HELPER)
    await impatient(None)
    await (await host.submit(script(impatient), ACTOR)).result()
    await other.signal("decision", 1)
    assert await wait_for_job(other) == "1"
    with pytest.raises(TypeError, match="job="):
        await wait_for_job("c")


@pytest.mark.parametrize("wait", [wait_for_job, lambda job: job.result()])
async def test_parent_keeps_its_decision_when_its_failed_child_is_retried(host, wait):
    async def flaky(_):
        if await paid("child") == "child 1":
            raise ConnectionError

    async def parent(agent):
        try:
            outcome = await wait(await agent.runtime.submit(script(flaky), HELPER, job_id="c"))
        except ConnectionError:
            outcome = await step("refund", paid, "refund")
        await wait_for_signal("go")
        return outcome

    job = await host.submit(script(parent), ACTOR)
    await eventually(lambda: calls["refund"])
    await reach(job, "waiting")
    assert await host.job(HELPER, "c").retry()
    await host.job(HELPER, "c").result()
    await job.signal("go")
    assert await job.result() == repr("refund 1")


async def test_parents_that_await_children_leave_their_agents_share(start_host, monkeypatch):
    async def parent(agent):
        await (await agent.runtime.submit(script(child), HELPER, job_id=await paid("id"))).result()

    async def quick(_):
        return "served"

    limit_scheduler(monkeypatch, max_in_flight_per_agent=2)
    host = await start_host(Actor, drain_timeout_s=0)
    for _ in range(3):
        await host.submit(script(parent), ACTOR)
    assert await within((await host.submit(script(quick), ACTOR)).result()) == repr("served")


# -- signals at the end


@pytest.mark.parametrize("has_step", [False, True])
async def test_signal_after_the_last_look_makes_the_job_run_again_unless_it_has_acted(host, has_step):
    async def inbox(agent):
        items = []
        with suppress(TimeoutError):
            while True:
                items.append(await wait_for_signal("item", timeout_s=0))
        await (step("end", gated, "end") if has_step else gated("end"))
        agent.notes.append(items)
        return agent.notes

    job = await host.submit(script(inbox), SOLOIST)
    await eventually(lambda: calls["end began"])
    await job.signal("item", "late")
    gates["end"].set()
    assert (await job.result(), (await job.status()).attempts) == (repr([[] if has_step else ["late"]]), 1)


async def test_busy_sender_gets_each_signal_handled_or_refused(host, data):
    async def inbox(_):
        items = [await wait_for_signal("item")]
        with suppress(TimeoutError):
            while True:
                items.append(await wait_for_signal("item", timeout_s=0))
        await asyncio.sleep(0.01)
        return items

    data.delay_s = 0.001
    job, accepted = await host.submit(script(inbox), SOLOIST), []
    with pytest.raises(JobFinishedError):
        for number in range(500):
            await job.signal("item", number)
            accepted.append(number)
            await asyncio.sleep(number % 4 * 0.003)
    assert await job.result() == repr(accepted)


# -- what a suspension keeps


@concurrency(per_agent=1)
class Desk(Actor):
    def __init__(self):
        super().__init__()
        self.total = 0

    @interleave
    @rpc
    async def on_amount(self, message: int, ctx: MessageContext) -> list:
        self.total += message
        self.notes += ["other"] * bool(message)
        return [self.notes, self.total]

    async def save_state(self):
        return {"notes": self.notes, "total": self.total}

    async def load_state(self, state):
        self.notes, self.total = state["notes"], state["total"]


DESK = AgentId("desk", "1")


@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize("amount", [0, 5])
async def test_suspension_keeps_the_change_of_an_interleaved_call_and_drops_the_jobs(start_host, amount, is_stored):
    async def noting(agent):
        agent.notes.append("job")
        await step("slow", gated, "slow")
        await wait_for_signal("go")

    host = await start_host(Desk)
    if is_stored:
        await host.send_message(0, DESK)
    job = await host.submit(script(noting), DESK)
    await eventually(lambda: calls["slow began"])
    await host.send_message(amount, DESK)
    gates["slow"].set()
    await reach(job, "waiting")
    others = ["other"] * bool(amount)
    assert await host.send_message(0, DESK) == [others, amount]
    await job.signal("go")
    await job.result()
    assert await host.send_message(0, DESK) == [[*others, "job"], amount]


async def test_suspension_keeps_the_change_of_a_call_that_a_step_made_to_its_own_agent(start_host):
    async def calling(agent):
        await step("add", agent.send_message, 5, agent.id)
        await durable_sleep("pause", 0.2)

    host = await start_host(Desk)
    await (await host.submit(script(calling), DESK)).result()
    assert await host.send_message(0, DESK) == [["other"], 5]


async def test_job_that_has_changed_the_same_value_as_another_call_waits_without_a_rollback(start_host, caplog):
    async def adding(agent):
        agent.total += 1
        await step("slow", gated, "slow")
        await wait_for_signal("go")

    host = await start_host(Desk)
    job = await host.submit(script(adding), DESK)
    await eventually(lambda: calls["slow began"])
    await host.send_message(5, DESK)
    gates["slow"].set()
    await eventually(lambda: "can't be suspended" in caplog.text)
    await job.signal("go")
    await job.result()
    assert (await host.send_message(0, DESK), calls["adding"]) == ([["other"], 6], 1)


@pytest.mark.parametrize("is_in_step", [False, True])
async def test_events_are_stored_with_the_journal(host, data, is_in_step):
    async def asking(agent):
        publish, note = agent.publish_message, Note(1, gate="mail")
        await (step("ask", publish, note, NOTES) if is_in_step else publish(note, NOTES))
        await (gated("work") if is_in_step else wait_for_signal("approval"))

    await Book.register(host, "book", Book)
    job = await host.submit(script(asking), SOLOIST)
    await (eventually(lambda: calls["work began"]) if is_in_step else reach(job, "waiting"))
    assert [key for key in data.records if "\x1fevent\x1f" in key]
    gates["mail"].set()
    gates["work"].set()
    await eventually(lambda: not [key for key in data.records if "\x1fevent\x1f" in key])


# -- no needless reruns


@pytest.mark.parametrize("has_other_host", [False, True])
async def test_stopping_host_hands_over_between_steps_if_there_is_another(start_host, has_other_host):
    async def pages(agent):
        return [await step(name, gated, name) for name in "ab"], agent.runtime.config.instance_id

    old = await start_host(Soloist, drain_timeout_s=3_600, instance_id="old")
    await old.submit(script(pages), SOLOIST, job_id="1")
    await eventually(lambda: calls["a began"])
    new = await start_host(Soloist if has_other_host else Actor, instance_id="new")
    await old.wait_for_agents("soloist", 1 + has_other_host)
    stopping = asyncio.ensure_future(old.stop())
    await eventually(lambda: lifecycle_of(old).running.durable.executor._closed)
    gates["a"].set()
    gates["b"].set()
    await within(stopping)
    job = new.job(SOLOIST, "1")
    assert await job.result() == repr((["a 1", "b 1"], "new" if has_other_host else "old"))
    assert (calls["b began"], (await job.status()).attempts) == (1, 1)


async def test_job_that_needs_a_type_without_a_host_runs_again_only_when_one_appears(start_host, data):
    async def noop(_):
        return "sent"

    async def mailing(agent):
        return await agent.send_message(script(noop), SOLOIST)

    host, retired = await start_host(Actor, discovery_timeout_s=0.01), await start_host(Soloist)
    await host.wait_for_agents("soloist", 1, timeout_s=30)
    await retired.stop()
    job = await host.submit(script(mailing), ACTOR)
    await eventually(lambda: any(record.queue == "blocked/actor" for record in data.records.values()))
    while (status := await within(job.status())).state == "running":  # noqa: ASYNC110 - until the commit is confirmed
        await asyncio.sleep(0.01)
    assert "until agent type 'soloist' has a host" in status.last_error
    await start_host(Soloist)
    assert (await within(job.result()), calls["mailing"]) == (repr("'sent'"), 2)
