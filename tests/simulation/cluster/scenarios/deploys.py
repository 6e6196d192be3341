"""Workers are deployed forward, halfway back and forward again, under calls, events, jobs and reminders.

The second release adds a message class, and a field of the state that counts those messages. Erasing that field, or
migrating a state twice, would reset the count.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from functools import partial

from autogen_core import AgentId, MessageContext, TopicId, TypeSubscription, message_handler

from tests.simulation.cluster.agents import Book, Item, Refund
from tests.simulation.cluster.plan import Settings
from tests.simulation.cluster.scenarios.scenario import Scenario
from zmqagents import concurrency, persistent
from zmqagents.protocol.agents.migration import MigrationManager

AGENTS = 12
MESSAGES = 150
REPLACEMENTS = ((1, 2), (1, 2), (2, 1), (1, 2), (1, 2))
"""The release of the worker that stops, and that of its successor."""
SETTLE_S = 20  # for events and reminders, which have no response to wait for


@concurrency(per_agent=1)
class First(Book):
    @message_handler
    async def on_item(self, message: Item, ctx: MessageContext) -> int:
        await asyncio.sleep(message.work_s)
        return self.book(message, ctx)


@persistent(version=2, migrate=lambda state, _version: {**state, "refunds": 0})
class Second(First):
    refunds = 0

    @message_handler
    async def on_refund(self, message: Refund, ctx: MessageContext) -> int:
        self.refunds += 1
        return await self.on_item(Item(message.id, message.work_s), ctx)

    async def save_state(self):
        return {**await super().save_state(), "refunds": self.refunds}

    async def load_state(self, state):
        await super().load_state(state)
        self.refunds = state["refunds"]


class Deploys(Scenario):
    """A call or job that fails ends it with an exception."""

    settings = Settings(workers=3, drain_s=30)

    def __init__(self, **options):
        super().__init__(**options)
        self._sent = defaultdict(list)
        self._has_second_release = False

    async def register(self, runtime, release):
        cls = First if release == 1 else Second
        await cls.register(runtime, "ledger", partial(cls, self))
        await runtime.add_subscription(TypeSubscription("orders", "ledger", id=runtime.config.instance_id))

    async def play(self, client):
        await asyncio.gather(self._deploy(), self._load(client))
        await asyncio.sleep(SETTLE_S)
        for agent, messages in self._sent.items():
            self._check(agent, messages, await client.agent_save_state(agent))
        return {"refunds": sum(isinstance(one, Refund) for messages in self._sent.values() for one in messages)}

    async def _deploy(self):
        await asyncio.sleep(2)
        for old, new in REPLACEMENTS:
            await self._replace(old, new)

    async def _replace(self, old, new):
        fleet = self.fleet
        fleet.release = new
        fleet.add_worker()
        await self.until(lambda: fleet.workers[-1].runtime is not None)
        await asyncio.sleep(self.random.uniform(0.1, 3))
        self._has_second_release = True
        leaver = self.random.choice([worker for worker in fleet.workers if worker.release == old])
        fleet.stop(leaver, None)
        await self.until(lambda: leaver not in fleet.workers)

    async def _load(self, client):
        draw, responses = self.random, []
        kinds = ["call", "event", "job", "reminder"] if self.has_store else ["call", "event"]
        for number in range(MESSAGES):
            await asyncio.sleep(draw.uniform(0, 0.2))
            kind, agent = draw.choice(kinds), AgentId("ledger", str(draw.randrange(AGENTS)))
            cls = Refund if self._has_second_release and draw.random() < 0.3 else Item
            message = cls(f"{kind}{number}", draw.choice([0, 0, 0.3, 2]))
            self._sent[agent].append(message)
            match kind:
                case "call":
                    responses.append(asyncio.create_task(client.send_message(message, agent)))
                case "event":
                    await client.publish_message(message, TopicId("orders", agent.key))
                case "job":
                    job = await client.submit(message, agent, job_id=message.id)
                    responses.append(asyncio.create_task(job.result()))
                case "reminder":
                    await client.remind(agent, message)
        await asyncio.gather(*responses)

    def _check(self, agent, messages, state):
        check, sent, handled = self.oracle.check, [one.id for one in messages], state["ids"]
        check(sorted(handled) == sorted(sent), "effects differ from messages", f"{agent}: {handled} for {sent}")
        refunds = sum(isinstance(one, Refund) for one in messages)
        check(state["refunds"] == refunds, "new field is wrong", f"{agent}: {state['refunds']} instead of {refunds}")
        for kind in ("event", "job"):
            found = [one for one in handled if one.startswith(kind)]
            check(found == [one for one in sent if one in found], f"{kind}s out of order", f"{agent}: {found}")


class DeploysWithoutRouting(Deploys):
    """A planted bug: an agent stays with a host that can't handle its message."""

    def run(self):
        MigrationManager._needs_other_host = lambda *_: False
        return super().run()
