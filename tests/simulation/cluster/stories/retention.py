"""Work that outlasts its day: dead letters, and jobs that wait for days. ``days.py`` checks their retention."""

from __future__ import annotations

import asyncio

from autogen_core import AgentId, TopicId

from tests.simulation.cluster.agents import Item
from tests.simulation.cluster.days import DAY_S, LAST_DAY
from tests.simulation.cluster.stories.user import RETRY
from tests.simulation.cluster.stories.workflows import accompanied, expect_success, submit_order
from zmqagents import JobFailedError

EVENT_TRIES = 5
RECEIPT_PURGE_S = 60


async def letters(user):
    """A job or an event becomes a dead letter. It has no effect, and doesn't hold up the messages behind it."""
    await (_dead_event if user.story.variant == "event" else _dead_job)(user)


async def _dead_job(user):
    """Its handler leaves an unserializable state. In the variant "resumed", an operator then repairs the cause."""
    oracle, agent = user.oracle, AgentId("ledger", user.story.key)
    user.items[0].moves = ["spoil"]
    oracle.doomed.add(user.items[0].id)
    job, *others = [
        await user.persevere(user.runtime.submit, item, agent, job_id=item.id, retry=RETRY) for item in user.items[:3]
    ]
    try:
        oracle.check(False, "broken job succeeds", f"{job.id}: {await user.persevere(job.result)}")
    except JobFailedError:
        oracle.check(job.id in oracle.dead_letters, "dead letter is not stored", job.id)
    for other in others:
        oracle.expect_effect(agent, other.id, await user.persevere(other.result))
    if user.story.variant == "resumed":
        oracle.resumable.add(job.id)
        await user.persevere(job.resume)
        oracle.expect_effect(agent, job.id, await user.persevere(job.result))
    else:
        oracle.expect_no_effect(agent, job.id)


async def _dead_event(user):
    oracle, key = user.oracle, user.story.key
    agent, (doomed, *others) = AgentId("billing", key), user.items[:3]
    doomed.moves = ["fail"]
    oracle.doomed.add(doomed.id)
    for item in (doomed, *others):
        topic = TopicId("orders", key)
        await user.persevere(user.runtime.publish_message, item, topic, message_id=item.id, durable=True)
    await user.until(lambda: doomed.id in oracle.dead_letters)
    tries = oracle.runs[f"{agent} {doomed.id}"]
    oracle.check(tries >= EVENT_TRIES, "event is given up early", f"{doomed.id} after {tries} tries")
    oracle.expect_no_effect(agent, doomed.id)
    for item in others:
        oracle.expect_effect(agent, item.id)


async def month(user):
    """A saga sleeps for two days after its moves, and so replays them once its children and receipts are a day old.

    With ``flaky``, all workers are killed meanwhile. The variant "receipts" waits for the purge of those.
    """
    story, world = user.story, user.world
    order = Item(story.id, story.work_s, moves=[*story.moves, "days", "step"])
    retention_s = world.calendar.retentions_s[order.id] = 29 * DAY_S
    job = await submit_order(user, order, retention_s=retention_s)
    async with accompanied(user, job, order):
        await user.until_day(0.9)
        await user.until_day(1.9)
        for worker in list(world.fleet.workers) if story.flaky else ():
            world.fleet.kill(worker, 1)
        if story.variant == "receipts":
            await asyncio.sleep(RECEIPT_PURGE_S)
        await user.until_day(2.1)
    await user.until_day(29.9)
    await expect_success(user, job, order)
    await user.until_day(LAST_DAY)
