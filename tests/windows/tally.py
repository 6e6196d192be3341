"""A worker with a persisted agent. Its argument is a JSON object of settings, and ``eager`` for that task factory."""

import asyncio
import json
import sys

from autogen_core import MessageContext, RoutedAgent, message_handler, type_subscription

from zmqagents import ZmqAgentRuntime


@type_subscription("numbers")
class Tally(RoutedAgent):
    def __init__(self):
        super().__init__("adds numbers")
        self.total = 0

    @message_handler
    async def on_number(self, message: int, ctx: MessageContext) -> int:
        await asyncio.sleep(0.01)
        self.total += message
        return self.total

    @message_handler
    async def on_text(self, message: str, ctx: MessageContext) -> str:
        return f"{message} {type(asyncio.get_running_loop()).__name__}"

    async def save_state(self):
        return {"total": self.total}

    async def load_state(self, state):
        self.total = state["total"]


async def main(eager=False, **settings):
    if eager:
        asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    runtime = ZmqAgentRuntime(discovery="none", listen="loopback", **settings)
    await Tally.register(runtime, "tally", Tally)
    await runtime.start()
    print("started", flush=True)  # noqa: T201
    await runtime.wait_until_stopped()


if __name__ == "__main__":
    asyncio.run(main(**json.loads(sys.argv[1])))
