"""A job that a deploy stops, by changing the argument of a step that it has finished."""

from __future__ import annotations

import asyncio

from tests.support.clusters import DEADLINE_S
from tests.unit.runtime.durable.steps.scripts import ACTOR, calls, paid, reach, script
from zmqagents import step, wait_for_signal


def deploy(version):
    """Change the price that ``quote`` asks for. Clearing ``calls`` returns to version 0."""
    calls["version"] = version


async def quote():
    return await step("quote", paid, "quote", 10 + calls["version"])


async def order(_):
    price = await quote()
    await wait_for_signal("go")
    return await step("charge", paid, "charge", price)


async def stopped(job):
    """Wait for the job to stop, and return its status."""
    async with asyncio.timeout(DEADLINE_S):
        while (status := await job.status()).difference is None:  # noqa: ASYNC110 - as a user would
            await asyncio.sleep(0.005)
    return status


async def stopped_order(runtime, function=order, job_id="o", agent=ACTOR, **options):
    """A job that has got the signal "go" after a deploy, and has stopped."""
    deploy(0)
    job = await runtime.submit(script(function), agent, job_id=job_id, **options)
    await reach(job, "waiting")
    deploy(1)
    await job.signal("go")
    await stopped(job)
    return job
