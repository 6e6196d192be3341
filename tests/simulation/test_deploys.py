"""Whole runtimes are deployed forward, halfway back and forward again under load, in the virtual time of ``jobs.py``.

The second release adds a message class and a field of the state. Invariants:

1. No call fails, and every call, event, job and reminder has exactly one effect, by a handler of its class.
2. An agent gets the events of one publisher, and its jobs, in order.
3. The new field is never erased, and a state is migrated at most once.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from functools import partial

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, message_handler, type_subscription

from tests.effort import soak
from tests.simulation.jobs import Run, simulate
from tests.twins.records import MemoryRecordStore
from zmqagents import concurrency, persistent
from zmqagents.protocol.agents.migration import MigrationManager

AGENTS, MESSAGES = 12, 150


@dataclass
class Order:
    name: str
    takes_s: float


class Refund(Order): ...


@type_subscription("orders")
@concurrency(per_agent=1)
class First(RoutedAgent):
    def __init__(self):
        super().__init__("Its state is the names of what it has handled")
        self.names = []

    @message_handler
    async def on_order(self, message: Order, ctx: MessageContext) -> str:
        await asyncio.sleep(message.takes_s)
        self.names.append(message.name)
        return message.name

    async def save_state(self):
        return {"names": self.names}

    async def load_state(self, state):
        self.names = state["names"]


@type_subscription("orders")
@persistent(version=2, migrate=lambda state, _: {**state, "refunds": 0})
class Second(First):
    refunds = 0

    @message_handler
    async def on_refund(self, message: Refund, ctx: MessageContext) -> str:
        self.refunds += 1
        return await self.on_order(Order(message.name, message.takes_s), ctx)

    async def save_state(self):
        return {"names": self.names, "refunds": self.refunds}

    async def load_state(self, state):
        self.names, self.refunds = state["names"], state["refunds"]


class DeployRun(Run):
    def __init__(self, seed, faults, *, has_store):
        super().__init__(seed, faults)
        self.has_store, self.sent = has_store, []
        self.has_second = False

    async def start(self, cls):
        runtime = self.cluster.make(state=MemoryRecordStore(self.data) if self.has_store else None, drain_timeout_s=30)
        await cls.register(runtime, "ledger", cls)
        await runtime.start()
        self.hosts[runtime] = cls

    async def replace(self, old, new):
        await self.start(new)
        await asyncio.sleep(self.random.uniform(0.1, 3))
        self.has_second = True
        host = self.random.choice([host for host, cls in self.hosts.items() if cls is old])
        del self.hosts[host]
        await host.stop()

    async def deploy(self):
        await asyncio.sleep(2)
        for old, new in [(First, Second)] * 2 + [(Second, First)] + [(First, Second)] * 2:
            await self.replace(old, new)

    async def load(self, caller):
        kinds = ["call", "event", *(["job", "reminder"] if self.has_store else [])]
        for number in range(MESSAGES):
            await asyncio.sleep(self.random.uniform(0, 0.2))
            kind, agent = self.random.choice(kinds), AgentId("ledger", str(self.random.randrange(AGENTS)))
            cls = Refund if self.has_second and self.random.random() < 0.3 else Order
            message = cls(f"{kind} {number}", self.random.choice([0, 0, 0.3, 2]))
            self.sent.append((agent, message))
            if kind == "call":
                self.tasks.append(asyncio.create_task(caller.send_message(message, agent)))
            elif kind == "event":
                await caller.publish_message(message, TopicId("orders", agent.key))
            elif kind == "job":
                self.tasks.append(asyncio.create_task((await caller.submit(message, agent)).result()))
            else:
                await caller.remind(agent, message)

    def audit_agent(self, agent, state):
        sent = [message for to, message in self.sent if to == agent]
        names = [message.name for message in sent]
        self.check(sorted(state["names"]) == sorted(names), f"{agent} differs by {set(names) ^ set(state['names'])}")
        self.check(state["refunds"] == sum(type(one) is Refund for one in sent), f"{agent} has lost its new field")
        for kind in ("event", "job"):
            expected, handled = ([one for one in listed if one.startswith(kind)] for listed in (names, state["names"]))
            self.check(handled == expected, f"{agent} got {handled} instead of {expected}")

    async def play(self):
        try:
            for _ in range(3):
                await self.start(First)
            caller = await self.cluster.host()
            await asyncio.gather(self.deploy(), self.load(caller))
            for outcome in await asyncio.wait_for(asyncio.gather(*self.tasks, return_exceptions=True), 120):
                self.check(isinstance(outcome, str), f"a call or job ended with {outcome!r}")
            await asyncio.sleep(20)
            for agent in {agent for agent, _ in self.sent}:
                self.audit_agent(agent, await caller.agent_save_state(agent))
        finally:
            await self.cluster.close()


@pytest.mark.parametrize("has_store", [True, False])
@pytest.mark.parametrize("seed", [0, *soak(*range(1, 25))])
def test_deploy_and_rollback_lose_nothing(seed, has_store):
    assert simulate(seed, make_run=partial(DeployRun, has_store=has_store)).violations == []


def test_missing_routing_is_noticed(monkeypatch):
    monkeypatch.setattr(MigrationManager, "_needs_other_host", lambda *_: False)
    assert simulate(0, make_run=partial(DeployRun, has_store=False)).violations
