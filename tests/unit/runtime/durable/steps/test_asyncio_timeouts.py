"""An asyncio timeout that has interrupted a job's step expires again in a replay."""

import asyncio

from tests.twins.clock import wall_s
from tests.unit.runtime.durable.steps.scripts import ACTOR, after_a_wait, calls, paid, script, why_blocked
from zmqagents import step, wait_for_signal


async def find_courier(order):
    """Hangs only the first time, so a replay that runs it again ships the order."""
    if await paid(order) == f"{order} 1":
        await asyncio.Event().wait()
    return "shipped"


async def ship_or_refund(timeout_s, order="tea"):
    try:
        return await asyncio.wait_for(step(f"ship {order}", find_courier, order), timeout_s)
    except TimeoutError:
        return "refunded"


def is_replay():
    return calls["twice"] > 1


async def test_timeout_expires_again_in_a_replay_that_starts_late(host):
    async def order(_):
        if is_replay():
            await asyncio.sleep(5)
        return await ship_or_refund(3)

    assert await after_a_wait(host, order) == ("refunded", "refunded")


async def test_timeout_expires_again_when_a_later_step_is_already_waiting(host):
    async def ship():
        await asyncio.sleep(0.1)
        return await ship_or_refund(12)

    async def order(_):
        outcome, _ = await asyncio.gather(ship(), step("invoice", asyncio.sleep, 13))
        return outcome

    assert await after_a_wait(host, order) == ("refunded", "refunded")


async def test_deploy_that_has_removed_the_timeouts_is_blocked_and_its_waits_do_not_add_up(host):
    async def orders(_):
        started_s = wall_s()
        timeout_s = None if calls["orders"] > 1 else 1
        outcomes = {await ship_or_refund(timeout_s, f"order {number}") for number in range(8)}
        await wait_for_signal("go")
        return outcomes, wall_s() - started_s < 20  # the times at which they had expired add up to 36 s

    job = await host.submit(script(orders), ACTOR)
    await asyncio.sleep(9)
    await job.signal("go")
    assert "step 'ship order 0' would run" in await why_blocked(job)
    await job.resume(changed="run")
    assert await job.result() == repr(({"shipped"}, True))
