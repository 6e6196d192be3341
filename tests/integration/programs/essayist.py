"""Calls the essayist, and then hosts it. It also runs on release 0.8.0."""

import asyncio

from tests.integration.programs.reporting import SETTINGS, Commands, report
from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import Conversation, FunctionAdapter, host


async def essayist(text):
    return text


async def main():
    commands = Commands()
    async with ZmqAgentRuntime(**SETTINGS["runtime"]) as runtime:
        await commands.next()
        await runtime.wait_for_agents("essayist")
        chat = Conversation(runtime, "essayist", "ann")
        responses = [await chat.send("one"), await (await chat.submit("two", turn_id="m2")).result()]
        report("call", value=[said.text for said in (*responses, *(await chat.history())[1::2])])
        await commands.next()
        await host(runtime, essayist, adapter=FunctionAdapter)
        report("host", value=None)
        await commands.next()


if __name__ == "__main__":
    asyncio.run(main())
