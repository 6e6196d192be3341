"""A process whose agent reports each message that it handles, so that a test can count them."""

from __future__ import annotations

import asyncio
import os

from autogen_core import MessageContext, RoutedAgent, TopicId, event, rpc, type_subscription

from tests.integration.programs.reporting import SETTINGS, Commands, report
from tests.support.messages import Number, Text
from zmqagents import ZmqAgentRuntime


@type_subscription("news")
class Counted(RoutedAgent):
    def __init__(self) -> None:
        super().__init__("reports what it handles")

    @rpc
    async def on_text(self, message: Text, ctx: MessageContext) -> Text:
        report("ran", value=message.content)
        return message

    @event
    async def on_news(self, message: Number, ctx: MessageContext) -> None:
        topic = ctx.topic_id or TopicId("none", "none")
        report("event", value={"agent": str(self.id), "number": message.value, "source": topic.source})


async def main() -> None:
    commands = Commands()  # the process ends with the test
    runtime = ZmqAgentRuntime(**SETTINGS)
    await Counted.register(runtime, "counted", Counted)
    await runtime.start()
    report("started", pid=os.getpid())
    await runtime.wait_until_stopped()
    del commands


asyncio.run(main())
