"""Has a conversation with each of the poets. It needs none of their frameworks."""

from __future__ import annotations

import asyncio

from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import Conversation


async def main() -> None:
    async with ZmqAgentRuntime() as runtime:
        for name in ("langgraph", "pydantic_ai", "openai_agents"):
            await runtime.wait_for_agents(name, 1, 60)
            response = await Conversation(runtime, name, "ann").send("Write a poem.")
            print(f"{name}: {response.text}")


if __name__ == "__main__":
    asyncio.run(main())
