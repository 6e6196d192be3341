"""Hosts an agent of the OpenAI Agents SDK, until Ctrl-C."""

from __future__ import annotations

import asyncio

from agents import Agent, set_tracing_disabled
from agents.testing import ScriptedModel, assistant_message

from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import host

model = ScriptedModel([[assistant_message("Sugar is sweet.")]] * 10)  # put your model here
agent = Agent("poet", model=model)
set_tracing_disabled(disabled=True)  # traces would go to OpenAI, and need a key


async def main() -> None:
    runtime = ZmqAgentRuntime()
    await host(runtime, agent, name="openai_agents")
    await runtime.start()
    print("openai_agents: started")
    await runtime.wait_until_stopped()


if __name__ == "__main__":
    asyncio.run(main())
