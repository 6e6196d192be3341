"""Persisted agents that list the numbers they receive, as events or as jobs."""

import asyncio

from autogen_core import AgentId, MessageContext, RoutedAgent, message_handler, type_subscription

from zmqagents import concurrency


@type_subscription("numbers")
@concurrency(per_agent=1)
class Ledger(RoutedAgent):
    def __init__(self):
        super().__init__("Lists numbers")
        self.numbers = []

    @message_handler
    async def on_number(self, message: int, ctx: MessageContext) -> None:
        self.numbers.append(message)
        await asyncio.sleep(0.05)

    async def save_state(self):
        return {"numbers": self.numbers}

    async def load_state(self, state):
        self.numbers = state["numbers"]


async def start_worker(cluster, launch, url):
    worker = await launch("job_worker", cluster=cluster.name, seeds=cluster.endpoints(), state=url)
    await worker.report("started")
    return worker


async def numbers_of(runtime, key, count):
    while True:
        numbers = (await runtime.agent_save_state(AgentId("ledger", key)))["numbers"]
        if len(numbers) >= count:
            return numbers
        await asyncio.sleep(0.1)
