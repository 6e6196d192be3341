"""Hosts the writer of the group chat, until Ctrl-C."""

from __future__ import annotations

import asyncio

from autogen_agentchat.agents import AssistantAgent

from examples.agentchat_team.models import choose_model
from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import host


def writer() -> AssistantAgent:
    model = choose_model("Roses are red.", "Violets are blue.")
    return AssistantAgent("writer", model, description="Writes poems", model_client_stream=True)


async def main() -> None:
    runtime = ZmqAgentRuntime()
    await host(runtime, writer)
    await runtime.start()
    print("writer: started")
    await runtime.wait_until_stopped()


if __name__ == "__main__":
    asyncio.run(main())
