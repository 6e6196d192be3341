"""A worker's machine is on a mobile link, while a client keeps calling its agents."""

from __future__ import annotations

import asyncio
from collections import Counter

from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.simulation.cluster.plan import Settings
from tests.simulation.cluster.scenarios.scenario import Scenario

DURATION_S = 60
HANDLER_S = 3


class Model(RoutedAgent):
    @rpc
    async def on_prompt(self, message: str, ctx: MessageContext) -> str:
        await asyncio.sleep(HANDLER_S)
        return "returned"


class Mobile(Scenario):
    """The link is poor from the start, so that the first handshakes show it."""

    agent_type = "model"
    settings = Settings(workers=1)

    def __init__(self, **options):
        super().__init__(has_store=False, **options)
        self.kernel.after(0, lambda: self.network.impair(self.fleet.workers[0].machine, 2 * DURATION_S))

    async def register(self, runtime, _release):
        await Model.register(runtime, "model", lambda: Model("A model"))

    async def play(self, client):
        async def call(number):
            await asyncio.sleep(number)
            return await client.send_message("prompt", AgentId("model", str(number)))

        outcomes = await asyncio.gather(*map(call, range(DURATION_S)), return_exceptions=True)
        return Counter(one if isinstance(one, str) else type(one).__name__ for one in outcomes)
