"""The pipeline of tools/chaos, and a poison event, with the runtimes, faults and virtual time of ``jobs.py``.

Invariants:

1. After every transaction, no item has two effects in one stage.
2. After every transaction, an item that the first stage has committed is in the second stage's state, or in a record.
3. Within 45 s of the last fault, every item has an effect in every stage, and no message is left. Nothing is retried
   from outside. No item sees more than two kills, since a third makes a dead letter by design.
4. An event that kills its process does so three times, and is the only dead letter.
"""

from __future__ import annotations

import asyncio
import json
from collections import Counter

from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, event, rpc, type_subscription

from tests.simulation.jobs import JOBS, Run, now_s
from tools.chaos_program.pipeline import release_1, stages
from zmqagents.protocol.agents.event_order import MAX_CRASHES
from zmqagents.runtime.durable.store.message import Kind, decode_body
from zmqagents.runtime.durable.store.schema import MESSAGE
from zmqagents.runtime.durable.store.storage import message_of

FINISH_S = 45


class PipelineRun(Run):
    max_handler_s, keys = 1, 23

    def __init__(self, seed, faults):
        super().__init__(seed, faults)
        self.items, self.kills_survived = [], Counter()

    async def register(self, runtime):
        await stages.register(runtime, release_1.Stage)

    def crash(self, host):
        self._kill_unless_third([host])

    def crash_all(self, _):
        self._kill_unless_third(list(self.hosts))

    def _kill_unless_third(self, hosts):
        unfinished = [item.number for item in self.items if any(stages.wrong_effects(self.states(), [item]))]
        if all(self.kills_survived[number] < MAX_CRASHES - 1 for number in unfinished):
            self.kills_survived.update(unfinished)
            for host in hosts:
                self.kill(host)

    def states(self):
        return {key: json.loads(row.value)["numbers"] for key, row in self.data.rows.items() if row.value}

    def messages(self):
        return [message_of(record) for key, record in self.data.records.items() if key.startswith(MESSAGE.prefix)]

    def events(self):
        return [message for message in self.messages() if message.kind is Kind.EVENT]

    def audit(self):
        states = self.states()
        owed = {(one.agent, json.loads(decode_body(one.body).message[2])["number"]) for one in self.events()}
        for agent, numbers in states.items():
            self.check(len(numbers) == len(set(numbers)), "an item has two effects")
            draft = agent.replace(stages.INTAKE, stages.DRAFT)
            is_safe = all(number in states.get(draft, ()) or (draft, number) in owed for number in numbers)
            self.check(is_safe, "the event of a committed handler is only in memory")

    async def use(self, caller, number):
        await caller.wait_for_agents(stages.INTAKE)
        await asyncio.sleep(self.random.uniform(0, 15))
        item = stages.random_work(release_1.Item, self.random, number, self.keys, self.max_handler_s)
        self.items.append(item)
        self.tasks.append(asyncio.create_task(asyncio.wait_for(stages.enter(caller, item), 200)))

    async def settle(self):
        while True:
            await asyncio.sleep(1)
            left = [f"{one.label} is {one.state}: {one.error}" for one in self.messages() if one.state != "succeeded"]
            left += stages.wrong_effects(self.states(), self.items)
            if not left or now_s() > self.last_fault_s + self.max_fault_s + FINISH_S:
                self.violations += left
                return


class SlowPipelineRun(PipelineRun):
    """Its faults last long enough for withdrawals, and for heartbeats to expire."""

    max_handler_s, max_fault_s, keys = 10, 20, JOBS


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
