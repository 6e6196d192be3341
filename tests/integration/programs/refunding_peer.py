"""Hears of a turn that has asked, and then hosts its agent."""

import asyncio

from autogen_core import MessageContext, RoutedAgent, event, type_subscription

from tests.compatibility.refunds import host_support
from tests.integration.programs.reporting import SETTINGS, Commands, report
from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import Conversation, TurnEnded


@type_subscription("turns")
class Listener(RoutedAgent):
    @event
    async def on_end(self, message: TurnEnded, ctx: MessageContext) -> None:
        report("heard", value=[request.tool for request in message.requests])


async def main():
    commands = Commands()
    async with ZmqAgentRuntime(**SETTINGS["runtime"]) as runtime:
        await Listener.register(runtime, "listener", lambda: Listener("Listens"))
        await commands.next()
        await host_support(runtime)
        report("host", value=[request.tool for request in await Conversation(runtime, "support", "ann").pending()])
        await commands.next()


if __name__ == "__main__":
    asyncio.run(main())
