"""``per_minute`` on whole runtimes in virtual time: the bound holds, and the budget is used."""

import asyncio
from contextlib import suppress

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc
from autogen_core.exceptions import UndeliverableException
from hypothesis import given
from hypothesis import strategies as st

from tests.effort import soak
from tests.simulation.jobs import Run, simulate
from zmqagents import ZmqAgentsError, concurrency
from zmqagents.runtime.limits.cluster_limits import SLACK_S, Rate

PER_MINUTE = 20
DURATION_S = 150


def busiest_minute(starts):
    return max(sum(start <= other <= start + 60 for other in starts) for start in starts)


@given(st.integers(1, 400), st.randoms(use_true_random=True))
def test_no_minute_has_more_permits_than_the_limit(per_minute, draw):
    rate, taken_until_s, now_s, starts = Rate(per_minute), 0.0, 0.0, []
    while len(starts) < 2 * per_minute + 2:
        now_s += draw.choice([0, 0, draw.uniform(0, rate.interval_s), draw.uniform(0, 3 * rate.interval_s)])
        count = draw.randint(1, rate.batch)
        taken_until_s, wait_s = rate.reserve(taken_until_s, now_s, count)
        starts += [now_s + wait_s + draw.choice([0, 0.99 * SLACK_S])] * count
    assert busiest_minute(starts) <= per_minute


@concurrency(per_minute=PER_MINUTE, per_process=4)
class Model(RoutedAgent):
    def __init__(self, run):
        super().__init__("Records when its handlers start")
        self.run = run

    @rpc
    async def on_prompt(self, message: str, ctx: MessageContext) -> None:
        self.run.starts.append(asyncio.get_running_loop().time())
        await asyncio.sleep(1)


class Saturated(Run):
    agents = 8

    async def register(self, runtime):
        await Model.register(runtime, "model", lambda: Model(self))

    def restart_all(self, _):
        for host in list(self.hosts):
            self.kill(host)

    async def use(self, caller, number):
        while True:
            with suppress(ZmqAgentsError, UndeliverableException):
                await caller.send_message("prompt", AgentId("model", str(number % self.agents)))
            await asyncio.sleep(0.1)

    async def play(self):
        self.starts, caller = [], await self.cluster.host()
        tasks = [asyncio.create_task(one) for one in (self.supervise(), *(self.use(caller, n) for n in range(8)))]
        try:
            for _ in range(10):
                await asyncio.sleep(DURATION_S / 10)
                if self.faults and self.hosts:
                    victim = self.random.choice([next(iter(self.hosts)), *self.hosts])  # the oldest coordinates
                    getattr(self, self.random.choice(self.faults))(victim)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, *self.tasks, return_exceptions=True)
            await self.cluster.close()


@pytest.mark.parametrize("seed", [0, *soak(*range(1, 10))])
@pytest.mark.parametrize(
    ("has_store", "faults"), [(True, ("kill", "stop", "cut", "store_down", "restart_all")), (False, ("kill", "stop"))]
)
def test_bound_holds_while_hosts_come_and_go(seed, has_store, faults):
    run = simulate(seed, faults, type("Faulty", (Saturated,), {"has_store": has_store}))
    assert run.violations == []
    assert PER_MINUTE / 2 < busiest_minute(run.starts) <= PER_MINUTE


@pytest.mark.parametrize("has_store", [True, False])
def test_one_host_gets_the_whole_budget_when_it_has_all_the_load(has_store):
    run = simulate(0, (), type("Skewed", (Saturated,), {"has_store": has_store, "agents": 1}))
    assert busiest_minute(run.starts) <= PER_MINUTE
    assert len(run.starts) >= 0.9 * PER_MINUTE * DURATION_S / 60
