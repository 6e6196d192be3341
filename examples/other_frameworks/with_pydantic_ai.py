"""Hosts an agent of Pydantic AI, until Ctrl-C."""

from __future__ import annotations

import asyncio

from pydantic_ai import Agent
from pydantic_ai.models.test import TestModel

from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import host

agent = Agent(TestModel(custom_output_text="Violets are blue."))  # put your model here


async def main() -> None:
    runtime = ZmqAgentRuntime()
    await host(runtime, agent, name="pydantic_ai")
    await runtime.start()
    print("pydantic_ai: started")
    await runtime.wait_until_stopped()


if __name__ == "__main__":
    asyncio.run(main())
