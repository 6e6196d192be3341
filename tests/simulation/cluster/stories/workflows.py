"""Jobs with steps, waits and children. ``Shop`` makes the story's moves."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager, suppress
from functools import partial

from autogen_core import AgentId

from tests.simulation.cluster.agents import ANN, FANOUT, BrokenError, Item, parts_of
from tests.simulation.cluster.incidents import Harm
from tests.simulation.cluster.oracle import Waiver
from tests.simulation.cluster.stories.messages import cancel_in_time
from tests.simulation.cluster.stories.user import MANAGER, OUTSIDERS, RETRY
from zmqagents import AlreadyDecidedError, JobCancelledError, JobFinishedError, NotApproverError, RemoteCallError, User

SUSPENSION_S = 0.1  # a longer wait suspends its job
PUBLISHING = ("publish", "announce", "quote")
RIVAL = User("cat", {"managers"})


async def saga(user):
    """With ``cancel_s`` it is cancelled, and must release what it has reserved; a "family" with its children."""
    story = user.story
    is_family = story.variant == "family" and story.cancel_s is not None
    order = Item(story.id, story.work_s, story.flaky, [*story.moves, *["hang"] * is_family])
    job = await submit_order(user, order)
    async with accompanied(user, job, order):
        is_cancelled = await cancel_in_time(user, job, children=is_family)
    if is_cancelled:
        user.oracle.expect_no_effect(job.agent, job.id)
        user.oracle.at_end(partial(_check_released, user, job))
        _expect_effects(user, job, order)
    else:
        await expect_success(user, job, order)


async def repair(user):
    """A step in its middle fails the job. After ``resume()``, none of the earlier steps may run again."""
    story = user.story
    middle = (len(story.moves) + 1) // 2
    order = Item(story.id, story.work_s, story.flaky, [*story.moves[:middle], "broken", *story.moves[middle:]])
    job = await submit_order(user, order)
    async with accompanied(user, job, order):
        try:
            user.oracle.check(False, "broken job succeeds", f"{job.id}: {await user.persevere(job.result)}")
        except (BrokenError, RemoteCallError) as error:
            user.oracle.check("BrokenError" in repr(error), "job fails for another reason", f"{job.id}: {error!r}")
        user.oracle.resumable.add(job.id)
        user.note("resumes its job")
        await user.through_next_client(lambda runtime: runtime.job(job.agent, job.id).resume())
    await expect_success(user, job, order)


async def submit_order(user, order, **options):
    shop = AgentId("shop", user.story.key)
    return await user.persevere(user.runtime.submit, order, shop, job_id=order.id, retry=RETRY, user=ANN, **options)


def _named_moves(order):
    return [(move, f"{move}{number}") for number, move in enumerate(order.moves)]


@asynccontextmanager
async def accompanied(user, job, order):
    """Send the job's signals and read its parts beside the block, and then wait for the end of both."""
    signalling = asyncio.ensure_future(_send_signals(user, job, order))
    is_read = "parts" in order.moves and user.story.kind != "repair"  # whose failure would end the stream
    company = asyncio.gather(signalling, _read_parts(user, job, order)) if is_read else signalling
    try:
        yield
    except Exception:  # as when a failover has lost the job: both would wait in vain, and their errors reach nobody
        company.cancel()
        with suppress(asyncio.CancelledError):
            await company
        raise
    await company


async def _read_parts(user, job, order):
    """Since the latest restart, the reader must have got the job's first parts, each once and in order."""
    expected = [part for move, name in _named_moves(order) if move == "parts" for part in parts_of(name)]
    seen, number = [], 0

    async def read_on():
        nonlocal seen, number
        async for part in job.parts(after=number):
            seen = [part.message] if part.restarted else [*seen, part.message]
            is_next = part.number > number and not part.missed and seen == expected[: len(seen)]
            user.oracle.check(is_next, "parts out of order", f"{job.id}: {seen}, ending with {part}")
            number = part.number

    with suppress(JobCancelledError):
        await user.persevere(read_on)
        waiver = Waiver.PARTS_LOST if user.world.incidents.between(Harm.ABSENT, user.story.at_s) else None
        user.oracle.check(seen == expected, "parts are missing", f"{job.id}: {seen}", unless=waiver)


async def _send_signals(user, job, order):
    """Each signal's value is the name of the wait that is to get it."""
    for move, name in _named_moves(order):
        if move == "contest":
            await _contest(user, job, name)
        elif move in ("signal", "approval", "prompt"):
            await (_until_suspension(user, job, name) if move == "prompt" else asyncio.sleep(2 * user.story.gap_s))
            send = partial(job.signal, "go" if move == "signal" else name, name, signal_id=name, user=MANAGER)
            while not await _has_signalled(user, job, send):  # a failed job takes no signal
                await user.until(lambda: user.oracle.job(job.agent, job.id).status != "failed")


async def _until_reached(user, job, name):
    """Wait until the handler has reached a move, or the job is cancelled."""
    await user.until(lambda: (job.id, name) in user.world.reached_s or user.races.get("cancelled"), SUSPENSION_S)


async def _until_suspension(user, job, name):
    """Wait until a signal would be written at about the same time as the job's suspension."""
    world, settings = user.world, user.world.plan.settings
    await _until_reached(user, job, name)
    lead_ms = settings.network_ms + world.kernel.random(f"{job.id} {name}").uniform(0, 3) * settings.store_ms
    await asyncio.sleep(world.reached_s.get((job.id, name), 0) + SUSPENSION_S - lead_ms / 1_000 - world.kernel.wall_s)


async def _contest(user, job, name):
    """Outsiders try to decide first, and then two managers at once. Each signal's value is its sender's id."""
    refused = []

    async def decide(decider):
        try:
            await user.persevere(job.signal, name, decider.id, signal_id=f"{name} {decider.id}", user=decider)
        except NotApproverError, AlreadyDecidedError, JobFinishedError:
            refused.append(decider.id)

    await _until_reached(user, job, name)
    await user.pause()
    for deciders in (OUTSIDERS, (MANAGER, RIVAL)):
        await asyncio.gather(*map(decide, deciders))
    returned, oracle = user.world.returned[job.id], user.oracle
    oracle.at_end(lambda: oracle.check(returned.get(name) not in refused, "refused decision counts", job.id))


async def _has_signalled(user, job, send):
    with suppress(JobFinishedError):
        await user.persevere(send)
        return True
    return user.oracle.job(job.agent, job.id).status in ("cancelled", "succeeded") or user.story.kind != "repair"


async def expect_success(user, job, order):
    oracle = user.oracle
    user.observations["result"] = await user.persevere(job.result)
    steps = await user.persevere(job.steps)
    user.observations["steps"] = sorted({one.name for one in steps} - {"audit"})
    oracle.expect_effect(job.agent, job.id)
    oracle.at_end(lambda: oracle.check(not oracle.runs[f"{job.id} release"], "clean-up without cancel", job.id))
    _expect_effects(user, job, order)


def _expect_effects(user, job, order):
    """Expect the effects of the moves that the handler has completed. A cancellation may discard its events."""
    oracle, key, returned = user.oracle, f"of-{user.story.key}", user.world.returned[job.id]
    for move, name in _named_moves(order):
        is_final = (job.id, f"after {name}") in user.world.reached_s and move not in PUBLISHING
        if user.races.get("cancelled") and not is_final:
            continue
        item_id = f"{job.id}.{name}"
        if move in ("child", "await", "call"):
            oracle.expect_effect(AgentId("ledger", key), item_id, returned[name])
        elif move == "fanout":
            for child_id in (f"{item_id}.{number}" for number in range(FANOUT)):
                oracle.expect_effect(AgentId("ledger", key), child_id, returned[child_id])
        elif move == "remind":
            oracle.expect_effect(AgentId("ledger", key), item_id)
        elif move in PUBLISHING:
            oracle.expect_effect(AgentId("archive", key), item_id)


def _check_released(user, job):
    if (stored := user.oracle.job(job.agent, job.id)) is None:
        user.oracle.check(False, "cancelled job is lost", job.id)
        return
    error = stored.error
    has_reserved = "reserve" in user.world.returned[job.id]
    has_released = bool(user.world.finished[f"{job.id} release"])
    reached = {name for job_id, name in user.world.reached_s if job_id == job.id}
    user.oracle.check("before it had reached" not in (error or ""), "clean-up is reported as incomplete", job.id)
    is_late = "end" in reached and "after its last step had finished" in (error or "")
    waiver = Waiver.CANCELLED_LATE if is_late else None
    user.oracle.check(has_released or not has_reserved, "no clean-up", f"{job.id}: {error}", unless=waiver)
