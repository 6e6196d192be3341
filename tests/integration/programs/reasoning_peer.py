"""Reads a stream with reasoning, and then hosts the graph that has sent it."""

import asyncio
from pathlib import Path

from tests.integration.conversations.conformance import script, with_langgraph
from tests.integration.programs.reporting import SETTINGS, Commands, report
from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import Conversation, TextDelta, host


def text_of(parts):
    return "".join(part.text for part in parts if isinstance(part, TextDelta))


async def main():
    commands = Commands()
    script.Log.folder = Path(SETTINGS["logs"])
    async with ZmqAgentRuntime(**SETTINGS["runtime"]) as runtime:
        await runtime.wait_for_agents("shop")
        chat = Conversation(runtime, "shop", "bob")
        streamed = [part async for part in chat.stream(script.plan("one", talks=True))]
        stored = [part.message async for part in (await chat.submit(script.plan("two", talks=True))).parts()]
        report("read", value=[text_of(streamed), text_of(stored), (await chat.history())[-1].text])
        await commands.next()
        await host(runtime, with_langgraph.plain, name="shop")
        report("host", value=None)
        await commands.next()
    report("stop", value=None)


if __name__ == "__main__":
    asyncio.run(main())
