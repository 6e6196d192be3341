"""A job's cost for each step and each child is the same at ten times the size, however it waits."""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import dataclass

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.twins.records import MemoryRecordStore
from zmqagents import concurrency, durable_sleep, step, wait_for_job, wait_for_signal

STEPS = 5  # in a round


@dataclass
class Rounds:
    count: int
    wait: str
    pause_s: float = 0.4


@dataclass
class Children:
    count: int
    style: str
    has_ids: bool
    pause_s: float = 0.4
    agent_type: str = "child"


class Child(RoutedAgent):
    def __init__(self):
        super().__init__("Takes its time")

    @rpc
    async def on_seconds(self, message: float, ctx: MessageContext) -> int:
        await asyncio.sleep(message)
        return 1


class Sharer(Child):
    @rpc
    async def on_rounds(self, message: Rounds, ctx: MessageContext) -> int:
        total = 0
        for _ in range(message.count):
            total += sum([await step("item", int, 1) for _ in range(STEPS)])
            await (durable_sleep("pause", message.pause_s) if message.wait == "sleep" else wait_for_signal("go"))
        return total

    @rpc
    async def on_children(self, message: Children, ctx: MessageContext) -> int:
        def submit(number, duration_s):
            job_id = f"{self.id.key}/{number}" if message.has_ids else None
            key = self.id.key if message.agent_type == self.id.type else f"{self.id.key}/{number}"
            return self.runtime.submit(duration_s, AgentId(message.agent_type, key), job_id=job_id)

        numbers = range(message.count)
        if message.style == "in turn":
            return sum([await wait_for_job(await submit(number, message.pause_s)) for number in numbers])
        children = [await submit(number, (number + 1) * message.pause_s) for number in numbers]
        if message.style == "loop":
            return sum([await wait_for_job(child) for child in children])
        if message.style == "as_completed":
            return sum([await one for one in asyncio.as_completed([wait_for_job(child) for child in children])])
        return sum(await asyncio.gather(*map(wait_for_job, children)))

    async def save_state(self):
        return {}

    async def load_state(self, state):
        pass


@concurrency(per_agent=1)
class Parent(Sharer):
    pass


@pytest.fixture
def costs(monkeypatch):
    """The transactions on jobs and journals, and those of their records that were asked for."""
    counts, transact, get_records = Counter(), MemoryRecordStore.transact, MemoryRecordStore.get_records

    def is_of_job(key):
        return key.startswith(("message/", "journal/"))

    def counted_transact(self, transactions):
        counts["commits"] += sum(any(is_of_job(write.key) for write in one.writes) for one in transactions)
        return transact(self, transactions)

    def counted_get_records(self, keys):
        counts["rows"] += sum(map(is_of_job, keys))
        return get_records(self, keys)

    monkeypatch.setattr(MemoryRecordStore, "transact", counted_transact)
    monkeypatch.setattr(MemoryRecordStore, "get_records", counted_get_records)
    return counts


@pytest.fixture
async def host(start_host):
    return await start_host(Parent, Sharer, Child, heartbeat_s=5, zmtp_heartbeat_s=5)


async def cost_of_each(host, costs, message, agent_type="parent"):
    costs.clear()
    job = await host.submit(message, AgentId(agent_type, str(message.count)))
    is_rounds = isinstance(message, Rounds)
    for _ in range(message.count if is_rounds and message.wait == "signal" else 0):
        await asyncio.sleep(message.pause_s)
        await job.signal("go")
    assert await job.result() == message.count * (STEPS if is_rounds else 1)
    assert not (await job.status()).warnings
    return {name: count / message.count for name, count in costs.items()}


def assert_flat(small, large):
    assert large["commits"] <= 1.2 * small["commits"], (small, large)
    assert large["rows"] <= 1.2 * small["rows"], (small, large)


@pytest.mark.slow
@pytest.mark.parametrize(("wait", "pause_s"), [("sleep", 0.4), ("signal", 0.4), ("sleep", 2)])
async def test_round_costs_the_same_in_a_longer_job(host, costs, wait, pause_s):
    assert_flat(*[await cost_of_each(host, costs, Rounds(count, wait, pause_s)) for count in (10, 100)])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("style", "has_ids"),
    [("in turn", False), ("in turn", True), ("loop", True), ("gather", False), ("as_completed", True)],
)
async def test_child_costs_the_same_among_more_children(host, costs, style, has_ids):
    assert_flat(*[await cost_of_each(host, costs, Children(count, style, has_ids)) for count in (10, 100)])


async def test_replays_do_not_submit_unfinished_children_again(host, costs):
    """Children of the parent's own agent make it replay."""
    sizes = [Children(count, "gather", has_ids=True, agent_type="sharer") for count in (3, 30)]
    small, large = [await cost_of_each(host, costs, message, "sharer") for message in sizes]
    assert large["commits"] <= 1.2 * small["commits"]
