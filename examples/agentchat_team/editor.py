"""Hosts the editor of the group chat, until Ctrl-C."""

from __future__ import annotations

import asyncio

from autogen_agentchat.agents import AssistantAgent

from examples.agentchat_team.models import choose_model
from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import host


def editor() -> AssistantAgent:
    model = choose_model("Not new. Go on.", "It will do.")
    return AssistantAgent("editor", model, description="Knows good poems", model_client_stream=True)


async def main() -> None:
    runtime = ZmqAgentRuntime()
    await host(runtime, editor)
    await runtime.start()
    print("editor: started")
    await runtime.wait_until_stopped()


if __name__ == "__main__":
    asyncio.run(main())
