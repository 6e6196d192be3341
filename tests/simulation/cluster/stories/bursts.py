"""More calls, jobs and events at once than the hosts of a stateless type have slots for."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import count, cycle

from autogen_core import AgentId, CancellationToken, TopicId

from tests.simulation.cluster.agents import ANN
from tests.simulation.cluster.incidents import RECOVERY_S, Harm
from tests.simulation.cluster.oracle import Waiver
from tests.simulation.cluster.stateless import EVENTS, IDLE_S, JOBS, Announcement, IdempotentPrompt, Prompt, type_of
from tests.simulation.cluster.stories.messages import cancel_in_time, publish_plainly
from tests.simulation.cluster.stories.user import PAUSE_S, RETRY
from zmqagents import RemoteCallError


async def burst(user):
    """Sends ``count`` messages by each of the ``moves`` in turn, to the policy that ``variant`` names.

    Each letter of ``key`` is an agent. With ``cancel_s``, the user gives up some calls and a job after that time.
    With ``has_broken_host``, a message may end with that host's error.
    """
    story, tasks = user.story, []
    for number, move, key in zip(range(story.count), cycle(story.moves or ["call"]), cycle(story.key)):
        cls = Announcement if move in EVENTS else IdempotentPrompt if move == "idempotent call" else Prompt
        is_flaky = story.flaky and number % 2 == 0 and move != "event"
        prompt = cls(f"{story.id}.{number}", move, story.work_s, is_flaky)
        tasks.append(asyncio.ensure_future(SENDERS[move](user, prompt, AgentId(type_of(story), key), number)))
        await user.pause()
    await asyncio.gather(*tasks)
    if any(move in EVENTS for move in story.moves):  # the run must not end while a duplicate is still queued
        hosts = user.world.queues.hosts.values()
        await user.until(lambda: not any(host.handlers and host.process.is_alive for host in hosts))
    if "event" in story.moves:
        _check_order(user)


async def _call(user, prompt, agent, number):
    """Calls until one try succeeds. Only the first may be flaky, or be given up."""
    clients = user.world.fleet.clients
    client = clients[number % len(clients) if user.story.roams else 0]
    await user.until(lambda: client.runtime is not None)
    await client.process.perform(_call_from(client.runtime, user, prompt, agent, number))


async def _call_from(runtime, user, prompt, agent, number):
    call, cancel_s = partial(user.world.queues.call, runtime), user.story.cancel_s
    options, response = {}, None
    if cancel_s and prompt.move != "delegation" and number % 3 == 1:
        options = {"timeout_s": cancel_s}
    if cancel_s and number % 3 == 2:
        options = {"cancellation_token": (token := CancellationToken())}
        asyncio.get_running_loop().call_later(cancel_s, token.cancel)
    with suppress(*[asyncio.CancelledError] * ("cancellation_token" in options)):
        response = await call(prompt, agent, **options)
    tries = count(2)
    while response is None and not user.story.has_broken_host:  # it may be the only host that is left
        await asyncio.sleep(PAUSE_S)
        response = await call(replace(prompt, id=f"{prompt.id}.try{next(tries)}", flaky=False), agent)


async def _call_from_worker(user, prompt, agent, _number):
    """The caller is a host too, so its call may wait in its own queue. The call ends with that process."""
    worker = user.world.fleet.workers[0]
    process, runtime, responses = worker.process, worker.runtime, []

    async def call():
        responses.append(None if worker.is_stopping else await user.world.queues.call(runtime, prompt, agent))

    if runtime is not None and process.is_alive:
        process.spawn(call())
        await user.until(lambda: responses or not process.is_alive)


async def _call_afterwards(user, prompt, agent, number):
    """The hosts must share their work again once the faults have ended."""
    await user.until(lambda: user.world.is_calm)
    await asyncio.sleep(RECOVERY_S + IDLE_S if user.world.plan.faults else 0)
    await _call(user, prompt, agent, number)


async def _submit(user, prompt, agent, number):
    oracle = user.oracle
    await user.through_next_client(
        lambda runtime: runtime.submit(prompt, agent, job_id=prompt.id, retry=RETRY, user=ANN)
    )
    job = user.runtime.job(agent, prompt.id)
    if number == user.story.count - 1 and await cancel_in_time(user, job):
        return
    try:
        result = await user.persevere(job.result)
    except RemoteCallError:
        oracle.check(user.world.queues.broken[prompt.id] >= RETRY.attempts, "job fails early", prompt.id)
        return
    oracle.check(result == prompt.id and user.world.queues.handled[prompt.id], "wrong result", f"{prompt.id}: {result}")
    stored, runs = oracle.job(agent, prompt.id), oracle.runs[prompt.id]
    oracle.check(runs <= stored.starts, "attempt is not counted", prompt.id)
    if prompt.move == "job" and not user.world.plan.faults:
        failures = prompt.flaky + user.world.queues.broken[prompt.id]
        oracle.check(stored.starts == 1 + failures, "job starts too often", f"{prompt.id}: {stored.starts} times")


async def _remind(user, prompt, agent, _number):
    await user.persevere(user.runtime.remind, agent, prompt, in_s=0.5, name=prompt.id)
    await _until_handled(user, prompt)


async def _publish_durably(user, prompt, agent, _number):
    topic = TopicId(agent.type, agent.key)
    await user.persevere(user.runtime.publish_message, prompt, topic, message_id=prompt.id, durable=True)
    await _until_handled(user, prompt)


async def _publish(user, prompt, agent, _number):
    _expect_once(user, prompt)
    await publish_plainly(user, prompt, TopicId(agent.type, agent.key), lambda: user.world.queues.handled[prompt.id])


async def _until_handled(user, prompt):
    _expect_once(user, prompt)
    await user.until(lambda: user.world.queues.handled[prompt.id])


def _expect_once(user, prompt):
    handled = user.world.queues.handled

    def check():
        # A graceful stop may cut off an event's handler, but never repeats one that has returned.
        # Only what a worker has sent from the store is sent again when that worker stops.
        may_come_from_store = prompt.move == "reminder" or prompt.flaky or user.world.may_have_lacked_hosts()
        excuses = Harm.ABSENT if may_come_from_store and prompt.move != "event" else Harm.ABSENT & ~Harm.STOPPED
        waiver = Waiver.REDELIVERED if user.world.incidents.between(excuses, 0) else None
        user.oracle.check(handled[prompt.id] <= 1, f"{prompt.move} is handled twice", prompt.id, unless=waiver)

    user.oracle.at_end(check)


def _check_order(user):
    """Each instance starts its plain events in order, apart from those that another host has left behind."""
    story, world = user.story, user.world
    waiver = Waiver.REDELIVERED if world.incidents.between(Harm.ABSENT, 0) else None
    for key in story.key:
        sent = zip(user.items, cycle(story.moves), cycle(story.key))
        ids = [item.id for item, move, its_key in sent if (move, its_key) == ("event", key)]
        for host in world.queues.hosts.values():
            started = [one for one in host.started if one in ids]
            example = f"{host.process.name}: {started}"
            user.oracle.check(started == sorted(started, key=ids.index), "events out of order", example, unless=waiver)


SENDERS = {
    **dict.fromkeys(("call", "idempotent call", "delegation"), _call),
    "worker's call": _call_from_worker,
    "later call": _call_afterwards,
    **dict.fromkeys(JOBS, _submit),
    "reminder": _remind,
    "event": _publish,
    "durable event": _publish_durably,
}
