"""The pipeline of tools/chaos, and a poison event, with the runtimes, faults and virtual time of ``jobs.py``.

Invariants:

1. After every transaction, no item has two effects in one stage.
2. After every transaction, an item that the first stage has committed is in the second stage's state, or in a record.
3. Once the faults have ended, every item has an effect in every stage, and no record of an event is left. A job whose
   host was killed three times may be a dead letter, and then has its effect after a retry.
4. An event that kills its process does so three times, and is the only dead letter.
"""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress

from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, event, rpc, type_subscription
from autogen_core.exceptions import UndeliverableException

from tests.simulation.jobs import JOBS, Run
from tools.chaos_program import stages
from zmqagents import ZmqAgentsError
from zmqagents.runtime.durable.message import MAX_CRASHES, PREFIX, Kind, decode_body
from zmqagents.runtime.durable.storage import message_of


class PipelineRun(Run):
    def __init__(self, seed, faults):
        super().__init__(seed, faults)
        self.kill_times = set()

    def kill(self, host):
        self.kill_times.add(asyncio.get_running_loop().time())
        super().kill(host)

    async def retry_unlucky(self):
        """As an operator would, for jobs that really can have been hit by that many kills."""
        for message in [message_of(record) for key, record in self.data.records.items() if key.startswith(PREFIX)]:
            if message.kind is Kind.JOB and message.dead and MAX_CRASHES <= message.crashes <= len(self.kill_times):
                with suppress(ZmqAgentsError, UndeliverableException):
                    await self.caller.job(AgentId.from_str(message.agent), message.id).retry()

    async def register(self, runtime):
        await stages.register(runtime)

    def kill_all(self, _):
        for host in list(self.hosts):
            self.kill(host)

    def states(self):
        return {key: json.loads(row.value)["numbers"] for key, row in self.data.rows.items() if row.value}

    def events(self):
        messages = (message_of(record) for key, record in self.data.records.items() if key.startswith(PREFIX))
        return [message for message in messages if message.kind is Kind.EVENT]

    def audit(self):
        states = self.states()
        owed = {(one.agent, json.loads(decode_body(one.body).message[2])["number"]) for one in self.events()}
        for agent, numbers in states.items():
            self.check(len(numbers) == len(set(numbers)), "an item has two effects")
            draft = agent.replace(stages.INTAKE, stages.DRAFT)
            is_safe = all(number in states.get(draft, ()) or (draft, number) in owed for number in numbers)
            self.check(is_safe, "the event of a committed handler is only in memory")

    async def use(self, caller, number):
        self.caller = caller
        await caller.wait_for_agents(stages.INTAKE)
        await asyncio.sleep(self.random.uniform(0, 15))
        await stages.enter(caller, stages.Item(number, self.random.uniform(0, 1)))

    async def settle(self):
        for _ in range(120):
            await asyncio.sleep(1)
            await self.retry_unlucky()
            left = [f"{one.label}: {one.error}" for one in self.events()] + stages.wrong_effects(self.states(), JOBS)
            if not left:
                return
        self.violations += left


@type_subscription("work")
class Fragile(RoutedAgent):
    def __init__(self, run):
        super().__init__("Number 10 kills its process")
        self.run = run

    @rpc
    async def on_order(self, message: int, ctx: MessageContext) -> None:
        await self.publish_message(message, TopicId("work", str(message)))

    @event
    async def on_work(self, message: int, ctx: MessageContext) -> None:
        await asyncio.sleep(0.3 if message == 10 else 1)
        if self.runtime in self.run.hosts and message == 10:
            self.run.poisonings += 1
            self.run.kill(self.runtime)
        self.run.handled[message] += self.runtime in self.run.hosts

    async def save_state(self):
        return {}

    async def load_state(self, state):
        pass


class PoisonRun(PipelineRun):
    """``how`` is "without a store", "plain", "durable" or "outbox"."""

    def __init__(self, seed, faults, how):
        super().__init__(seed, faults)
        self.how, self.has_store = how, how != "without a store"

    async def register(self, runtime):
        await Fragile.register(runtime, "fragile", lambda: Fragile(self))

    def audit(self):
        pass

    async def use(self, caller, number):
        self.caller = caller
        await caller.wait_for_agents("fragile", 3)
        if self.how == "outbox":
            await caller.send_message(number, AgentId("fragile", "desk"))
        else:
            await caller.publish_message(number, TopicId("work", str(number)), durable=self.how == "durable")

    async def settle(self):
        for _ in range(120):
            await asyncio.sleep(1)
            has_one_letter = [(one.dead, one.attempts) for one in self.events()] == [(True, 3)] * self.has_store
            if has_one_letter and len(+self.handled) == JOBS - 1 and (self.has_store or self.caller.dead_letters_count):
                return
        self.violations.append(f"{len(+self.handled)} were handled; left: {self.events()}")
