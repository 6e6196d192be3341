"""The worker from AutoGen's documentation on distributed runtimes, with our runtime instead of the gRPC one."""

from __future__ import annotations

import asyncio

from autogen_core import MessageContext, RoutedAgent, message_handler

from tests.integration.programs.reporting import SETTINGS, Commands, report
from tests.support.messages import Text
from zmqagents import ZmqAgentRuntime


class Worker(RoutedAgent):
    @message_handler
    async def on_text(self, message: Text, ctx: MessageContext) -> Text:
        return Text(message.content.upper())


async def main() -> None:
    commands = Commands()
    runtime = ZmqAgentRuntime(**SETTINGS)
    await Worker.register(runtime, "worker", lambda: Worker("a worker"))
    await runtime.start()
    report("started")
    await runtime.wait_until_stopped()
    report("stopped")
    del commands


asyncio.run(main())
