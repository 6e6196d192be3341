"""Much work is due at once: few quick messages are in flight, where they delay calls, but all slow ones start."""

import asyncio

import pytest
from autogen_core import AgentId, MessageContext, rpc

from tests.support.clusters import eventually
from tests.unit.runtime.durable.workers import WORKER, Work, Worker, gates, started
from zmqagents import step
from zmqagents.runtime.durable.scheduler import pacer
from zmqagents.runtime.durable.scheduler.due_queue import DueQueue
from zmqagents.state.group_commit import GroupCommit

COUNT = 160
DUE_S = 2
MOST_IN_FLIGHT = 60  # the bursts that start during one message's life, whatever COUNT is


class Stepper(Worker):
    @rpc
    async def on_steps(self, message: int, ctx: MessageContext) -> None:
        for _ in range(message):
            await step("one", int, 1)
        started.append(self.id.key)


@pytest.fixture(autouse=True)
def small_bursts_on_a_slow_store(monkeypatch):
    async def serve_slowly(store, batch, serve=GroupCommit._serve):
        await asyncio.sleep(0.03)
        await serve(store, batch)

    monkeypatch.setattr(GroupCommit, "_serve", serve_slowly)
    monkeypatch.setattr(pacer, "BURST", 4)
    monkeypatch.setattr(pacer, "STEADY_IN_FLIGHT", 16)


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


async def schedule(host, send, message, types=1):
    for number in range(types):
        await Stepper.register(host, f"stepper{number}", Stepper)
    agents = [AgentId(f"stepper{number % types}", str(number)) for number in range(COUNT)]
    await asyncio.gather(*(send(message=message, recipient=agent, in_s=DUE_S) for agent in agents))


def reminding(host):
    return lambda message, recipient, in_s: host.remind(recipient, message, in_s=in_s)


@pytest.mark.parametrize("types", [1, 12])
async def test_few_quick_reminders_are_in_flight(host, in_flight, types):
    await schedule(host, reminding(host), 0, types)
    await eventually(lambda: len(started) == COUNT)
    assert max(in_flight) <= MOST_IN_FLIGHT


async def test_few_jobs_with_quick_steps_are_in_flight(host, in_flight):
    await schedule(host, host.submit, 3)
    await eventually(lambda: len(started) == COUNT)
    assert max(in_flight) <= MOST_IN_FLIGHT


async def test_all_slow_handlers_start_although_calls_keep_the_store_busy(host):
    await schedule(host, host.submit, Work("slow", gate="end"))
    for _ in range(2 * COUNT):
        await host.send_message(Work("call"), WORKER)
    assert started.count("slow") == COUNT
    gates["end"].set()


async def test_reminder_of_another_type_does_not_wait_for_all_the_others(host):
    await schedule(host, reminding(host), 0)
    await host.remind(WORKER, Work("other"), in_s=DUE_S)
    await eventually(lambda: "other" in started)
    assert started.index("other") < COUNT / 3
