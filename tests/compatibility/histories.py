"""Sends a text, or deletes the chat: ``python -m tests.compatibility.histories URL CLUSTER ACTION``."""

import asyncio
import sys

from tests.integration.conversations.plain import PlainAdapter, PlainAgent
from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import Conversation, host


async def main(url, cluster, action):
    async with ZmqAgentRuntime(cluster=cluster, state=url, discovery="none", listen="loopback") as runtime:
        await host(runtime, PlainAgent(), adapter=PlainAdapter, max_history=2)
        chat = Conversation(runtime, "plain", "ann")
        await (chat.delete() if action == "delete" else chat.send(action))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
