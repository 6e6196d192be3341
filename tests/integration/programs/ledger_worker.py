"""Hosts persisted agents that list the numbers they receive, as events or as jobs."""

import asyncio

from autogen_core import MessageContext, RoutedAgent, message_handler, type_subscription

from tests.integration.programs.reporting import SETTINGS, Commands, report
from zmqagents import ZmqAgentRuntime, concurrency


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


async def main():
    Commands()  # the process ends with the test
    runtime = ZmqAgentRuntime(**SETTINGS)
    await Ledger.register(runtime, "ledger", Ledger)
    await runtime.start()
    report("started")
    await runtime.wait_until_stopped()


asyncio.run(main())
