"""Cases at the edge of what ``test_program_property.py`` generates."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest
from autogen_core import AgentId
from pydantic import BaseModel

from tests.support.clusters import eventually
from tests.unit.runtime.durable.steps.scripts import ACTOR, Actor, after_a_wait, calls, paid, reach, script, signalled
from zmqagents import StateError, step, wait_for_job, wait_for_signal
from zmqagents.runtime.durable.replay import control


class Quote(BaseModel):
    price: float = 1


class Dawdler(Actor):
    async def save_state(self):
        state = {"notes": list(self.notes)}
        await asyncio.sleep(0.002)
        return state


async def idle(_):
    await wait_for_signal("go")


@pytest.mark.parametrize("argument_of", [lambda quote: quote, lambda quote: quote.price])
async def test_integer_that_is_replayed_as_a_float_is_the_same_argument(host, argument_of):
    async def order(_):
        await step("pay", str, argument_of(await step("quote", Quote)))
        await wait_for_signal("go")

    job = await signalled(host, order)
    await job.result()
    assert not (await job.status()).warnings


async def test_integer_that_is_replayed_as_a_float_is_the_same_message(host):
    async def order(agent):
        quote = await step("quote", Quote)
        await agent.runtime.job(ACTOR, other.id).signal("price", quote)

    other = await host.submit(script(idle), ACTOR)
    await after_a_wait(host, order, job_id="order")
    assert not (await host.job(ACTOR, "order").status()).warnings


async def test_change_of_a_finally_block_is_undone_at_a_suspension(host):
    async def order(agent):
        try:
            await wait_for_signal("go")
        finally:
            agent.notes.append("closed")

    job = await host.submit(script(order), ACTOR)
    await reach(job, "waiting")
    assert await host.agent_save_state(ACTOR) == {"notes": []}
    await job.signal("go")
    await job.result()
    assert await host.agent_save_state(ACTOR) == {"notes": ["closed"]}


async def test_outage_before_a_suspension_is_not_taken_for_a_timer(host, data, monkeypatch):
    async def order(_):
        await step("pay", paid, "pay")
        await wait_for_signal("go")

    monkeypatch.setattr(control, "SUSPEND_AFTER_S", 0.1)
    job = await host.submit(script(order), ACTOR)
    await asyncio.sleep(0.02)
    await job.signal("other")
    data.is_away = True
    await asyncio.sleep(0.5)
    data.is_away = False
    assert not (await reach(job, "waiting")).warnings


async def test_difference_of_a_timeout_names_the_job_that_is_awaited(host):
    async def parent(agent):
        await asyncio.wait_for(wait_for_job(await agent.runtime.submit(script(idle), ACTOR, job_id="child")), 3_600)

    job = await host.submit(script(parent), ACTOR)
    while (status := await job.status()).difference is None:  # noqa: ASYNC110 - as a user would
        await asyncio.sleep(0.005)
    assert "job 'child' of actor/1 is under a timeout" in status.difference


async def test_step_that_is_undone_loses_no_change_of_a_call_while_save_state_waits(start_host):
    async def order(agent):
        def refuse():
            agent.notes.append("order")
            raise LookupError

        calls["order"] += 1
        with suppress(LookupError):
            await step.options(commit=True)("reserve", refuse)

    async def add_note(agent):
        while not calls["order"]:  # noqa: ASYNC110 - it must go on within the step's first save_state
            await asyncio.sleep(0.001)
        agent.notes.append("call")

    host, dawdler, notes = await start_host(Dawdler), AgentId("dawdler", "1"), []
    call = asyncio.ensure_future(host.send_message(script(add_note), dawdler))
    await eventually(lambda: calls["add_note"])
    job = await host.submit(script(order), dawdler)
    with suppress(StateError):
        await call
        notes.append("call")
    await job.result()
    assert await host.agent_save_state(dawdler) == {"notes": notes}
