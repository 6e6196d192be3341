"""Hosts conversations, and changes some of Ann's on command. It runs on releases 0.3.0 and 0.4.0 too."""

import asyncio

from tests.integration.conversations.plain import PlainAdapter, PlainAgent
from tests.integration.programs.reporting import SETTINGS, Commands, report
from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import Conversation, host
from zmqagents.http import user_key


async def change(runtime):
    def chat(name):
        return Conversation(runtime, "notes", user_key("ann", name))

    await chat("deleted").delete()
    await chat("large").send("x" * 50_000)  # its first chunks displace all else under the row's prefix
    await chat("changed").send("Again")
    await chat("created").send("By the old worker")
    await runtime.submit("Hello", await chat("later").agent_id(), in_s=3_600)


async def main():
    commands = Commands()
    async with ZmqAgentRuntime(**SETTINGS) as runtime:
        await host(runtime, PlainAgent(name="notes"), adapter=PlainAdapter)
        report("started")
        await commands.next()
        await change(runtime)
        report("change", value=None)
        await commands.next()
    report("stop", value=None)


if __name__ == "__main__":
    asyncio.run(main())
