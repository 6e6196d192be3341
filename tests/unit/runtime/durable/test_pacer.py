"""Much work is due at once: few quick messages are in flight, where they delay calls, but all slow ones start."""

import asyncio
import statistics

import pytest
from autogen_core import AgentId, MessageContext, rpc

from tests.support.clusters import eventually
from tests.twins.clock import block_loop
from tests.unit.runtime.durable.workers import WORKER, Work, Worker, gates, started
from zmqagents import concurrency, step
from zmqagents.runtime.durable.scheduler import pacer
from zmqagents.runtime.durable.scheduler.due_queue import DueQueue
from zmqagents.state import latency
from zmqagents.state.group_commit import GroupCommit

COUNT = 160
DUE_S = 2
MOST_IN_FLIGHT = 60  # the bursts that start during one message's life, whatever COUNT is
BURST = 4
LARGEST_BURST = BURST * pacer.MAX_SCALE
DISTANCE_S = 0.03


class Stepper(Worker):
    @rpc
    async def on_steps(self, message: int, ctx: MessageContext) -> None:
        for _ in range(message):
            await step("one", int, 1)
        started.append(self.id.key)


class Computer(Worker):
    @rpc
    async def on_compute(self, message: float, ctx: MessageContext) -> None:
        block_loop(message)
        started.append(self.id.key)


@concurrency(per_process=20)
class Limited(Worker):
    pass


@pytest.fixture(autouse=True)
def small_bursts(monkeypatch):
    monkeypatch.setattr(pacer, "BURST", BURST)
    monkeypatch.setattr(pacer, "STEADY_IN_FLIGHT", 4 * BURST)
    monkeypatch.setattr(latency, "PERIOD_US", 200_000)


@pytest.fixture
def slow_store(monkeypatch):
    """A store whose slowness doesn't count as latency, so that bursts keep their size."""

    async def serve_slowly(store, batch, serve=GroupCommit._serve):
        await asyncio.sleep(0.03)
        await serve(store, batch)

    monkeypatch.setattr(GroupCommit, "_serve", serve_slowly)


@pytest.fixture
def bursts(monkeypatch):
    """The size of each burst."""
    sizes = []

    def counted(self, start_burst=pacer.Pacer._start_burst):
        burst = start_burst(self)
        sizes.append(len(burst))
        return burst

    monkeypatch.setattr(pacer.Pacer, "_start_burst", counted)
    return sizes


@pytest.fixture
def in_flight(monkeypatch):
    """The number of messages in flight after each start."""
    counts = []
    tasks = []

    def counted(*arguments, start=DueQueue._start):
        tasks.append(start(*arguments))
        counts.append(sum(not task.done() for task in tasks))
        return tasks[-1]

    monkeypatch.setattr(DueQueue, "_start", counted)
    return counts


async def schedule(host, send, message, types=1, agent_class=Stepper):
    for number in range(types):
        await agent_class.register(host, f"stepper{number}", agent_class)
    agents = [AgentId(f"stepper{number % types}", str(number)) for number in range(COUNT)]
    await asyncio.gather(*(send(message=message, recipient=agent, in_s=DUE_S) for agent in agents))


def reminding(host):
    return lambda message, recipient, in_s: host.remind(recipient, message, in_s=in_s)


@pytest.mark.parametrize("types", [1, 12])
async def test_few_quick_reminders_are_in_flight(slow_store, host, in_flight, types):
    await schedule(host, reminding(host), 0, types)
    await eventually(lambda: len(started) == COUNT)
    assert max(in_flight) <= MOST_IN_FLIGHT


async def test_few_jobs_with_quick_steps_are_in_flight(slow_store, host, in_flight):
    await schedule(host, host.submit, 3)
    await eventually(lambda: len(started) == COUNT)
    assert max(in_flight) <= MOST_IN_FLIGHT


async def test_all_slow_handlers_start_although_calls_keep_the_store_busy(slow_store, host):
    await schedule(host, host.submit, Work("slow", gate="end"))
    for _ in range(2 * COUNT):
        await host.send_message(Work("call"), WORKER)
    assert started.count("slow") == COUNT
    gates["end"].set()


async def test_reminder_of_another_type_does_not_wait_for_all_the_others(slow_store, host):
    await schedule(host, reminding(host), 0)
    await host.remind(WORKER, Work("other"), in_s=DUE_S)
    await eventually(lambda: "other" in started)
    assert started.index("other") < COUNT / 3


async def test_bursts_grow_up_to_a_limit_while_the_store_is_distant(data, start_host, bursts):
    data.delay_s = DISTANCE_S
    host = await start_host()
    await schedule(host, reminding(host), 0)
    await eventually(lambda: len(started) == COUNT)
    assert bursts[0] == BURST
    assert max(bursts) == LARGEST_BURST


async def test_more_messages_have_successors_while_the_store_is_distant(data, start_host, bursts):
    data.delay_s = DISTANCE_S
    host = await start_host()
    await asyncio.gather(*(host.submit(Work("slow", gate="end"), WORKER) for _ in range(pacer.STEADY_IN_FLIGHT)))
    await eventually(lambda: len(started) == pacer.STEADY_IN_FLIGHT)
    started.clear()
    bursts.clear()
    await schedule(host, reminding(host), 0)
    await eventually(lambda: len(started) == COUNT)
    assert sum(bursts) < COUNT
    gates["end"].set()


@pytest.mark.parametrize(("distance_s", "work_s"), [(0.001, 0.003), (DISTANCE_S, 0.1)])
async def test_bursts_stay_small_while_handlers_keep_the_loop_busy(data, start_host, bursts, distance_s, work_s):
    data.delay_s = distance_s
    host = await start_host()
    await schedule(host, reminding(host), work_s, agent_class=Computer)
    await eventually(lambda: len(started) == COUNT)
    assert statistics.mean(bursts) < 1.5 * BURST


async def test_bursts_grow_when_the_store_moves_away_during_a_backlog(data, start_host, bursts):
    data.delay_s = 0.0001
    host = await start_host()
    await schedule(host, reminding(host), 0.001, agent_class=Computer)
    await eventually(lambda: started)
    data.delay_s = DISTANCE_S
    await eventually(lambda: len(started) == COUNT)
    assert max(bursts) == LARGEST_BURST


async def test_bursts_shrink_when_the_store_comes_near_during_a_backlog(data, start_host, bursts, monkeypatch):
    monkeypatch.setattr(pacer, "STEADY_IN_FLIGHT", 0)  # without successors, the backlog lasts for many bursts
    data.delay_s = DISTANCE_S
    host = await start_host()
    await schedule(host, reminding(host), 0.002, agent_class=Computer)
    await eventually(lambda: 2 * BURST in bursts)
    data.delay_s = 0
    await eventually(lambda: len(started) == COUNT)
    assert bursts[-2] == BURST


async def test_large_bursts_keep_to_a_concurrency_limit(data, start_host, bursts):
    data.delay_s = DISTANCE_S
    host = await start_host()
    await schedule(host, host.submit, Work("slow", gate="end"), agent_class=Limited)
    await eventually(lambda: sum(bursts) == COUNT)
    await asyncio.sleep(1)
    assert max(bursts) > BURST
    assert len(started) == 20
    gates["end"].set()
    await eventually(lambda: len(started) == COUNT)
