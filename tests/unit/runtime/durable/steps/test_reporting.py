"""What a job reports: unread signals, uncommitted changes, and whether it is replaying."""

from __future__ import annotations

import asyncio

import pytest
from pydantic import TypeAdapter, ValidationError

from tests.support.clusters import eventually
from tests.unit.runtime.durable.steps.scripts import (
    ACTOR,
    Actor,
    after_a_wait,
    calls,
    paid,
    script,
    signalled,
    warnings_of,
)
from zmqagents import is_replaying, step, wait_for_signal
from zmqagents.runtime.telemetry.metrics import metrics_of


@pytest.mark.parametrize("clicks", [0, 2])
async def test_unread_signals_are_logged_and_counted(start_host, caplog, clicks):
    host, clicked = await start_host(Actor), asyncio.Event()

    async def approved(agent):
        await wait_for_signal("go")
        await step("pay", paid, "pay")
        await step("mail", clicked.wait)

    job = await signalled(host, approved)
    await eventually(lambda: calls["pay"])
    for _ in range(clicks):
        await job.signal("go")
    clicked.set()
    await job.result()
    stats = await host.stats()
    assert stats.unread_signals == ({"actor": 2} if clicks else {})
    assert "zmqagents.jobs.unread_signals" in [one.name for one in metrics_of(stats)]
    assert ("unread signals: {'go': 2}" in caplog.text) == bool(clicks)
    assert not await warnings_of(job)


@pytest.mark.parametrize("has_step", [False, True])
async def test_signal_is_counted_if_the_job_never_waits(start_host, has_step):
    host, clicked = await start_host(Actor), asyncio.Event()

    async def busy(agent):
        calls["busy"] += 1
        await (step("work", clicked.wait) if has_step else clicked.wait())

    job = await host.submit(script(busy), ACTOR)
    await eventually(lambda: calls["busy"])
    await job.signal("stop")
    clicked.set()
    await job.result()
    assert (await host.stats()).unread_signals == {"actor": 1}


@pytest.mark.parametrize("is_own_call", [False, True])
async def test_forced_replay_does_not_blame_a_step_for_another_handler(start_host, is_own_call):
    host, noted = await start_host(Actor, always_replay=True), asyncio.Event()

    async def note(agent):
        agent.notes.append("tea")
        noted.set()

    async def work(agent):
        calls["work"] += 1
        await (agent.send_message(script(note), ACTOR) if is_own_call else noted.wait())

    job = await host.submit(script(lambda agent: step("work", work, agent)), ACTOR)
    await eventually(lambda: calls["work"])
    await host.send_message(script(note), ACTOR)
    assert await job.result() == "None"


async def test_forced_replay_does_not_blame_a_step_for_a_background_task(start_host):
    host, agents, noted = await start_host(Actor, always_replay=True), [], asyncio.Event()

    async def work(agent):
        agents.append(agent)
        await noted.wait()

    job = await host.submit(script(lambda agent: step("work", work, agent)), ACTOR)
    await eventually(lambda: agents)
    agents[0].notes.append("tea")
    noted.set()
    assert await job.result() == "None"


@pytest.mark.parametrize("count", [1, 100])
async def test_replayed_validation_error_has_its_text(host, count):
    async def extract(agent):
        with pytest.raises(ValidationError) as caught:
            await step("extract", TypeAdapter(list[int]).validate_python, ["seven"] * count)
        return str(caught.value), repr(caught.value)

    first, replayed = await after_a_wait(host, extract)
    assert first == replayed


async def test_lines_guarded_by_is_replaying_run_once(host):
    lines = []

    def log(line):
        if not is_replaying():
            lines.append(line)

    async def logged(agent):
        log("start")
        await step.options(added=True)(f"new in attempt {calls['logged']}", log, "inside")
        await step("pay", paid, "pay")
        log("paid")
        await wait_for_signal("go")
        log("end")

    await (await signalled(host, logged)).result()
    log("outside")
    assert lines == ["start", "inside", "paid", "inside", "end", "outside"]


async def test_steps_that_tie_have_the_same_winner_if_it_is_chosen_by_position(host):
    async def race(agent):
        tasks = [asyncio.create_task(step(name, str, name)) for name in "abc"]
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return len(done), next(task for task in tasks if task in done).result()

    assert await after_a_wait(host, race) == ((3, "a"), (3, "a"))
