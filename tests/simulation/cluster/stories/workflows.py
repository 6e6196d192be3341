"""Jobs with steps, waits and children. ``Shop`` makes the story's moves."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial

from autogen_core import AgentId

from tests.simulation.cluster.agents import FANOUT, BrokenError, Item
from tests.simulation.cluster.internals import find
from tests.simulation.cluster.oracle import Waiver
from tests.simulation.cluster.stories.messages import cancel_in_time
from tests.simulation.cluster.stories.user import ANN, MANAGER, RETRY
from zmqagents import JobFinishedError, RemoteCallError


async def saga(user):
    """With ``cancel_s`` it is cancelled, and must release what it has reserved; a "family" with its children."""
    story = user.story
    is_family = story.variant == "family" and story.cancel_s is not None
    order = Item(story.id, story.work_s, story.flaky, [*story.moves, *["hang"] * is_family])
    job = await _submit(user, order)
    signalling = asyncio.ensure_future(_send_signals(user, job, order))
    is_cancelled = await cancel_in_time(user, job, children=is_family)
    await signalling
    if is_cancelled:
        user.oracle.expect_no_effect(job.agent, job.id)
        user.oracle.at_end(partial(_check_released, user, job))
    else:
        await _expect_success(user, job, order)


async def repair(user):
    """A step in its middle fails the job. After ``resume()``, none of the earlier steps may run again."""
    story = user.story
    middle = (len(story.moves) + 1) // 2
    order = Item(story.id, story.work_s, story.flaky, [*story.moves[:middle], "broken", *story.moves[middle:]])
    job = await _submit(user, order)
    signalling = asyncio.ensure_future(_send_signals(user, job, order))
    try:
        user.oracle.check(False, "broken job succeeds", f"{job.id}: {await user.persevere(job.result)}")
    except (BrokenError, RemoteCallError) as error:
        user.oracle.check("BrokenError" in repr(error), "job fails for another reason", f"{job.id}: {error!r}")
    user.oracle.resumable.add(job.id)
    user.note("resumes its job")
    await user.through_next_client(lambda runtime: runtime.job(job.agent, job.id).resume())
    await signalling
    await _expect_success(user, job, order)


async def _submit(user, order):
    shop = AgentId("shop", user.story.key)
    return await user.persevere(user.runtime.submit, order, shop, job_id=order.id, retry=RETRY, user=ANN)


def _named_moves(order):
    return [(move, f"{move}{number}") for number, move in enumerate(order.moves)]


async def _send_signals(user, job, order):
    """Each signal's value is the name of the wait that is to get it."""
    for move, name in _named_moves(order):
        if move not in ("signal", "approval"):
            continue
        await asyncio.sleep(2 * user.story.gap_s)
        send = partial(job.signal, "go" if move == "signal" else name, name, signal_id=name, user=MANAGER)
        while not await _has_signalled(user, job, send):  # a failed job takes no signal
            await user.until(lambda: user.oracle.job(job.agent, job.id).status != "failed")


async def _has_signalled(user, job, send):
    with suppress(JobFinishedError):
        await user.persevere(send)
        return True
    return user.oracle.job(job.agent, job.id).status in ("cancelled", "succeeded") or user.story.kind != "repair"


async def _expect_success(user, job, order):
    oracle, key = user.oracle, f"of-{user.story.key}"
    user.observations["result"] = await user.persevere(job.result)
    steps = await user.persevere(job.steps)
    user.observations["steps"] = sorted({one.name for one in steps} - {"audit"})
    oracle.expect_effect(job.agent, job.id)
    oracle.at_end(lambda: oracle.check(not oracle.runs[f"{job.id} release"], "clean-up without cancel", job.id))
    returned = user.world.returned[job.id]
    for move, name in _named_moves(order):
        item_id = f"{job.id}.{name}"
        if move in ("child", "await", "call"):
            oracle.expect_effect(AgentId("ledger", key), item_id, returned[name])
        elif move == "fanout":
            for child_id in (f"{item_id}.{number}" for number in range(FANOUT)):
                oracle.expect_effect(AgentId("ledger", key), child_id, returned[child_id])
        elif move == "remind":
            oracle.expect_effect(AgentId("ledger", key), item_id)
        elif move in ("publish", "announce"):
            oracle.expect_effect(AgentId("archive", key), item_id)


def _check_released(user, job):
    if (stored := user.oracle.job(job.agent, job.id)) is None:
        user.oracle.check(False, "cancelled job is lost", job.id)
        return
    error = stored.error
    has_reserved = "reserve" in user.world.returned[job.id]
    has_released = bool(user.world.finished[f"{job.id} release"])
    is_reported = "before it had reached" in (error or "")
    user.oracle.check(user.world.fleet.release > 1 or not is_reported, "clean-up is reported as incomplete", job.id)
    waiver = Waiver.CANCELLED_LATE if error == find("CANCELLED_LATE") else Waiver.STEP_ADDED if is_reported else None
    user.oracle.check(has_released or not has_reserved, "no clean-up", f"{job.id}: {error}", unless=waiver)
