"""Signals, timeouts, cancels, crashes and lost responses of the store, at seeded random times."""

from __future__ import annotations

import asyncio
import random
from collections import defaultdict
from contextlib import suppress

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.support.clusters import within
from tests.support.effort import soak
from zmqagents import JobCancelledError, JobFinishedError, StateError, concurrency, durable_sleep, step, wait_for_signal
from zmqagents.runtime.dispatch import ordering
from zmqagents.runtime.durable.store import retries

JOBS, ROUNDS, SPAN_S = 24, 3, 0.4
returned = defaultdict(set)
"""By job and name: what any attempt has seen."""


@concurrency(per_agent=1)
class Racer(RoutedAgent):
    def __init__(self):
        super().__init__("Lists its finished jobs")
        self.done = []

    @rpc
    async def on_timeout(self, message: float, ctx: MessageContext) -> str:
        self.done.append(ctx.message_id)
        outcomes = []
        for number in range(ROUNDS):
            try:
                outcome = await wait_for_signal("go", timeout_s=message)
            except TimeoutError:
                outcome = "timeout"
            results = await asyncio.gather(step("act", act, outcome), durable_sleep("pause", 0.03))
            assert results[0].startswith(outcome), "the step was stored after another outcome"
            returned[ctx.message_id, number].add(results[0])
            outcomes.append(outcome)
        return " ".join(outcomes)

    async def save_state(self):
        return {"done": self.done}

    async def load_state(self, state):
        self.done = state["done"]


async def act(outcome):
    await asyncio.sleep(0.005)
    return f"{outcome} {random.random()}"


async def retried(request, *arguments, **options):
    while True:
        with suppress(StateError):
            return await request(*arguments, **options)


async def drive(caller, number, rng):
    """Submit a job, race it, and return whether it has succeeded."""
    timeout_s, cancels = rng.choice([0.0, 0.02, 0.1, 3_600.0]), rng.random() < 0.25
    job = await retried(caller.submit, timeout_s, AgentId("racer", str(number % 8)), job_id=str(number))
    sent = []
    for value in "abc"[: rng.randrange(ROUNDS) if cancels else ROUNDS]:
        await asyncio.sleep(rng.uniform(0, SPAN_S / ROUNDS))
        with suppress(JobFinishedError):
            for _ in range(rng.choice([1, 2])):
                await retried(job.signal, "go", value, signal_id=value)
            sent.append(value)
    if cancels and await retried(job.cancel):
        with pytest.raises(JobCancelledError):
            await job.result()
        return False
    received = [outcome for outcome in (await job.result()).split() if outcome != "timeout"]
    assert received == (sent if timeout_s > 1 else sent[: len(received)])
    return True


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(3), *soak(*range(3, 40))])
async def test_each_job_ends_once_with_consistent_steps_and_its_signals_in_order(
    wired, start_host, kill, data, monkeypatch, seed
):
    for module, name in (
        (ordering, "PAUSE_S"),
        (ordering, "STAGGER_S"),
        (retries, "RETRY_S"),
    ):
        monkeypatch.setattr(module, name, 0.01)
    rng = random.Random(seed)
    returned.clear()
    data.delay_s = rng.choice([0, 0.001])
    hosts, caller = [await start_host(Racer) for _ in range(3)], await wired.host()
    driven = asyncio.gather(*(drive(caller, number, random.Random(rng.random())) for number in range(JOBS)))
    for host in hosts[:2]:
        await asyncio.sleep(rng.uniform(0, SPAN_S / 2))
        data.lost_answers = rng.randrange(4)
        await asyncio.sleep(rng.uniform(0, SPAN_S / 4))
        kill(host)
    succeeded = await within(driven)
    assert {len(results) for results in returned.values()} == {1}
    states = [await retried(caller.agent_save_state, AgentId("racer", str(key))) for key in range(8)]
    effects = sorted(int(job_id) for state in states for job_id in state["done"])
    assert effects == [number for number in range(JOBS) if succeeded[number]]
