"""One message kills each process that handles it, while many bystanders are running."""

from __future__ import annotations

import asyncio
from functools import partial

from autogen_core import AgentId, MessageContext, TopicId, TypeSubscription, event, rpc

from tests.simulation.cluster.agents import FOREVER_S, Book, Item, Ledger
from tests.simulation.cluster.scenarios.scenario import Scenario
from tests.simulation.cluster.stories.user import RETRY
from zmqagents import JobFailedError

POISON = "poison"
BYSTANDERS = tuple(f"bystander{number:02}" for number in range(29))
DOWN_S = 0.3
AFTERMATH_S = 15  # longer than a failover, so that a further attempt would be seen


class _Poisoning(Scenario):
    def __init__(self, **options):
        super().__init__(**options)
        self.crashes = 0

    async def crash(self):
        """Kill the running process."""
        self.crashes += 1
        [worker] = (one for one in self.fleet.workers if one.process is self.kernel.current)
        self.fleet.kill(worker, DOWN_S)
        await asyncio.sleep(FOREVER_S)

    async def aftermath(self):
        await self.until(lambda: not any(one.is_pending for one in self.oracle.messages.values()))
        await asyncio.sleep(AFTERMATH_S)
        letters = [(one.agent, one.attempts) for one in self.oracle.messages.values() if one.dead]
        return {"crashes": self.crashes, "stored_letters": letters}


class FragileLedger(Ledger):
    async def work(self, item):
        await super().work(item)
        if item.id == POISON:
            await self.world.crash()


class PoisonJob(_Poisoning):
    """Some bystanders wait behind it, some run beside it, and some are being retried."""

    async def register(self, runtime, _release):
        await FragileLedger.register(runtime, "ledger", partial(FragileLedger, self))

    async def play(self, client):
        failures = await asyncio.gather(*(self._failure_of(client, name) for name in (POISON, *BYSTANDERS)))
        seen = await self.aftermath()
        handled = sorted(name for names in self.oracle.effects.values() for name in names)
        return {**seen, "handled": handled, "failed": list(filter(None, failures))}

    async def _failure_of(self, client, name):
        draw = self.random
        item = Item(name, draw.uniform(0, 2), flaky=name != POISON and draw.random() < 0.3)
        agent = AgentId("ledger", POISON if name == POISON else draw.choice([POISON, *"abcdefghijk"]))
        await asyncio.sleep(0 if name == POISON else draw.uniform(0, 2))
        job = await self.persevere(client.submit, item, agent, job_id=name, retry=RETRY)
        try:
            await self.persevere(job.result)
        except JobFailedError:
            return name
        return None


class FragileSubscriber(Book):
    @rpc
    async def on_order(self, message: str, ctx: MessageContext) -> None:
        await self.publish_message(Item(message), TopicId("work", message))

    @event
    async def on_item(self, message: Item, ctx: MessageContext) -> None:
        await asyncio.sleep(0.3 if message.id == POISON else 1)
        if message.id == POISON:
            await self.world.crash()
        self.book(message, ctx)
        self.world.handled.add(message.id)


class PoisonEvent(_Poisoning):
    """``route`` is "plain", "durable", or "outbox" for events that a handler publishes."""

    agent_type = "subscriber"

    def __init__(self, *, route, **options):
        super().__init__(**options)
        self.handled = set()
        self._route = route

    async def register(self, runtime, _release):
        await FragileSubscriber.register(runtime, "subscriber", partial(FragileSubscriber, self))
        await runtime.add_subscription(TypeSubscription("work", "subscriber", id=runtime.config.instance_id))

    async def play(self, client):
        names = [POISON, *BYSTANDERS]
        self.random.shuffle(names)
        await asyncio.gather(*(self._publish(client, name) for name in names))
        await self.until(lambda: self.handled.issuperset(BYSTANDERS))
        return {**await self.aftermath(), "reported_letters": client.dead_letters_count}

    async def _publish(self, client, name):
        if self._route == "outbox":
            await client.send_message(name, AgentId("subscriber", "desk"))
        else:
            await client.publish_message(Item(name), TopicId("work", name), durable=self._route == "durable")
