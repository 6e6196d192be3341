"""The only worker of a model is down for a long time, in the middle of a batch."""

from __future__ import annotations

import asyncio
from collections import Counter

from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, TypeSubscription, rpc

from tests.simulation.cluster.plan import Settings
from tests.simulation.cluster.scenarios.scenario import Scenario
from zmqagents import concurrency, idempotent, placement

CALLS = 30
TOPIC = TopicId("models", "default")


@placement("least_loaded")
@concurrency(per_process=1, drop_abandoned=True)
class Model(RoutedAgent):
    @idempotent
    @rpc
    async def on_prompt(self, message: str, ctx: MessageContext) -> str:
        await asyncio.sleep(0.1)
        return "answered"


class Restart(Scenario):
    """``how`` is the method of the fleet that ends the worker. Meanwhile, a newcomer asks all models."""

    agent_type = "model"
    settings = Settings(workers=1)

    def __init__(self, *, how, down_s, **options):
        super().__init__(has_store=False, **options)
        self._how = how
        self._down_s = down_s

    async def register(self, runtime, _release):
        await Model.register(runtime, "model", lambda: Model("Answers prompts"))
        await runtime.add_subscription(TypeSubscription(TOPIC.type, "model", id=runtime.config.instance_id))

    async def play(self, client):
        model = AgentId("model", "default")
        calls = [asyncio.ensure_future(client.send_message("Hello", model, timeout_s=45)) for _ in range(CALLS)]
        await asyncio.sleep(self.random.uniform(0.1, 1))
        getattr(self.fleet, self._how)(self.fleet.workers[0], self._down_s)
        await asyncio.sleep(12)
        calls.append(asyncio.ensure_future(client.send_message("Hello", model, timeout_s=33)))
        newcomer = self.fleet.new_client("newcomer")
        [meanwhile] = await newcomer.process.perform(self._ask(newcomer))
        results = await asyncio.gather(*calls, return_exceptions=True)
        outcomes = Counter(result if isinstance(result, str) else type(result).__name__ for result in results)
        return {"outcomes": dict(outcomes), "meanwhile": meanwhile}

    async def _ask(self, newcomer):
        newcomer.runtime = self.fleet._runtime(newcomer, has_store=False)  # ``start_client`` would wait for a worker
        await newcomer.runtime.start()
        return [str(result) for result in (await newcomer.runtime.ask_all("Hello", TOPIC)).values()]
