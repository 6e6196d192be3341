"""The users of ``office.py``. A story's variant names its function here.

Results, states and external effects must be those of the undisturbed run. Where jobs race, they must be legal.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from itertools import accumulate

from autogen_core import AgentId

from tests.simulation.cluster.agents import BrokenError
from tests.simulation.cluster.office import LEVELS, PATIENCE, STOCK, Tick, Work
from zmqagents import JobBlockedError, RemoteCallError


async def guide(user):
    await _play(user, "order")


async def textbook(user):
    await _play(user, "trip")


async def revisions(user):
    await _play(user, "report")


async def _play(user, plainest):
    story = user.story
    work = Work(story.variant or plainest, story.id, story.count, story.work_s, story.flaky)
    user.agent = AgentId("hall" if story.shared else "desk", story.key)
    await _VARIANTS.get(work.workflow, _alone)(user, work)

    def observe():
        user.observations["external effects"] = sorted(_applied(user))

    if work.workflow not in ("payroll", "seat", "checkout"):  # what they do depends on time
        user.oracle.at_end(observe)


def _applied(user):
    """The story's actions in the outside world, in their order."""
    return [one.action for one in user.world.applied.values() if one.story_id == user.story.id]


async def _submit(user, work, agent=None):
    return await user.persevere(user.runtime.submit, work, agent or user.agent, job_id=work.id, retry=PATIENCE)


async def _result(user, job):
    """An operator continues a blocked job. The oracle has judged whether it may be blocked."""
    while True:
        with suppress(JobBlockedError):
            [result] = await user.persevere(job.result)
            return result
        user.note("resumes its blocked job")
        if not await user.persevere(job.resume, changed="run"):
            await asyncio.sleep(1)


async def _submit_several(user, work, count, agent_of=lambda _number: None):
    jobs = []
    for number in range(count):
        jobs.append(await _submit(user, replace(work, id=f"{work.id}.{number}", number=number), agent_of(number)))
        await user.pause()
    return jobs


async def _serve(user, work, client, count):
    """The results of a job, and of the jobs that signal it. The first of those shares its agent."""
    server = await _submit(user, work)
    work = replace(work, workflow=client, server=f"{server.agent}/{server.id}")
    agents = (user.agent, AgentId("desk", "client"), AgentId("hall", "client"))
    clients = await _submit_several(user, work, count, lambda number: agents[number % len(agents)])
    return await _result(user, server), [await _result(user, one) for one in clients]


async def _alone(user, work):
    user.observations["result"] = await _result(user, await _submit(user, work))


# -- docs/steps.md and docs/schedules.md ---------------------------------------------------------------------------


async def order(user, work):
    jobs = await _submit_several(user, work, work.count)
    for number, job in enumerate(jobs):
        if number % 3 != 2:
            await user.persevere(job.signal, "packed", signal_id="packed")
    for job in jobs:
        number, user.observations[job.id] = await _result(user, job)
        invoices = [one for one in user.oracle.effects[str(user.agent)] if one.endswith(".invoice")]
        is_own = invoices[number - 1 : number] == [f"{job.id}.invoice"]
        user.oracle.check(is_own, "invoice number differs from state", f"{job.id} has {number} of {invoices}")


async def seat(user, work):
    """If it has held the seat, it must clean up completely."""
    job = await _submit(user, work)
    await asyncio.sleep(user.story.cancel_s or user.story.gap_s)
    await user.persevere(job.cancel)

    def check():
        effects = (one for ids in user.oracle.effects.values() for one in ids if one.startswith(f"{job.id}."))
        found = sorted(one.partition(".")[2] for one in effects) + [one for one in _applied(user) if one != "reserve"]
        is_legal = found in ([], ["freed", "held", "written", "release", "write"])
        user.oracle.check(is_legal, "clean-up is incomplete", f"{job.id}: {found}")

    user.oracle.at_end(check)


async def payroll(user, work):
    """The occurrences of both agents have the same ids. Each must be paid once."""
    agents = [AgentId(user.agent.type, f"{work.id}{side}") for side in "ab"]
    effects, oracle = user.oracle.effects, user.oracle
    for agent in agents:
        await user.persevere(user.runtime.remind, agent, Tick(work), name=work.id, cron="*/3 * * * * *")
    await user.until(lambda: user.world.is_calm and all(effects[str(agent)] for agent in agents))
    if user.errors:  # the request that timed out may arrive only now, and must not follow the cancellation
        await asyncio.sleep(6)
    for agent in agents:
        await user.persevere(user.runtime.cancel_reminder, agent, work.id)

    def check():
        paid = (one.partition("@")[2] for agent in agents for one in effects[str(agent)])
        expected = {f"{address}/{action}" for address in paid for action in ("pay", "mail")}
        found = {key for key, one in user.world.applied.items() if one.story_id == work.id}
        oracle.check(found == expected, "payments differ from payrolls", f"{found ^ expected}")

    oracle.at_end(check)


# -- the textbook --------------------------------------------------------------------------------------------------


async def trip(user, work):
    try:
        await _alone(user, work)
    except (BrokenError, RemoteCallError) as error:
        user.oracle.check(work.flaky and "BrokenError" in repr(error), "job fails for another reason", repr(error))


async def entity(user, work):
    user.observations["result"], _ = await _serve(user, work, "sender", 2)


async def escalation(user, work):
    job = await _submit(user, work)
    await asyncio.sleep(user.story.cancel_s or user.story.count)
    await user.persevere(job.signal, "ack", signal_id="ack")
    level = user.races["level"] = await _result(user, job)
    paged = [f"page {one}" for one in LEVELS[: LEVELS.index(level) + 1]]
    user.oracle.check(_applied(user) == paged, "pages differ from result", f"{level}: {_applied(user)}")


async def subscription(user, work):
    await _alone(user, work)
    user.oracle.expect_effect(user.agent, f"{work.id}.period{work.count - 1}")


async def inventory(user, work):
    _, outcomes = await _serve(user, work, "buyer", work.count)
    user.races["outcomes"] = outcomes
    moves = [one for one in user.oracle.effects[str(user.agent)] if one.startswith(f"{work.id}.")]
    stocks = list(accumulate((-1 if one.endswith("taken") else 1 for one in moves), initial=STOCK))
    is_conserved = STOCK - stocks[-1] == outcomes.count("bought") == len(_applied(user))
    user.oracle.check(min(stocks) >= 0 and is_conserved, "stock is wrong", f"{moves} for {outcomes}")


async def mutex(user, work):
    await _serve(user, work, "holder", work.count)
    user.oracle.check(_applied(user) == ["enter", "leave"] * work.count, "mutex is shared", f"{_applied(user)}")


# -- redone and rolled-back jobs -----------------------------------------------------------------------------------


async def report(user, work):
    """An operator redoes the summary of each edition but the last. Those of a flaky report have succeeded."""
    job = await _submit(user, work)
    user.oracle.redone.add(job.id)
    await user.persevere(job.signal, "subject", "tea", signal_id="subject")
    last = min(work.count, 2)
    for edition in range(last + 1):
        errors = user.errors
        for name, value in (("surplus", None), ("review", f"review {edition}")):
            await user.persevere(job.signal, name, value, signal_id=name)
        try:
            result = await _result(user, job)
        except (BrokenError, RemoteCallError) as error:
            result = "BrokenError" in repr(error)
        expected = ["tea", edition, f"review {edition}"] if work.flaky or edition == last else True
        user.oracle.check(result == expected, "redone job has another result", f"{result} instead of {expected}")
        if edition < last:
            if user.errors > errors:  # a signal that timed out may arrive only now, and must not follow the redo
                await asyncio.sleep(6)
            user.world.editions[job.id] += 1
            user.oracle.sent_by_redos[f"{job.id}.edition{edition + 1}"] = edition + 2  # with the first run
            await user.persevere(job.retry, from_step="summarize", force=work.flaky)
    user.oracle.expect_effect(user.agent, f"{work.id}.invoice")


async def checkout(user, work):
    """Each order is paid by one branch of the patch, whichever code its workers have."""
    jobs = await _submit_several(user, work, work.count)
    await asyncio.sleep(user.story.cancel_s or 2)
    for job in jobs:
        await user.persevere(job.signal, "packed", signal_id="packed")
    for job in jobs:
        await _result(user, job)
        paid = {"charge", "pay"} & set(user.world.returned[f"{job.agent}/{job.id}"])
        user.oracle.check(len(paid) == 1, "order is not paid once", f"{job.id}: {paid}")


_VARIANTS = {
    play.__name__: play
    for play in (
        *(order, seat, payroll),
        *(trip, entity, escalation, subscription, inventory, mutex),
        *(report, checkout),
    )
}
