"""Hosts the editor of the group chat, rewritten with Microsoft Agent Framework, until Ctrl-C."""

from __future__ import annotations

import asyncio
import os
from typing import Any

from agent_framework import Agent, BaseChatClient

from examples.agent_framework_workflow.scripted import ScriptedClient
from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import host
from zmqagents.migration import TeamParticipant


def editor() -> TeamParticipant:
    model: BaseChatClient[Any] = ScriptedClient("Not new. Go on.", "It will do.")
    if name := os.environ.get("OPENAI_MODEL"):
        from agent_framework.openai import OpenAIChatCompletionClient

        model = OpenAIChatCompletionClient(model=name)  # the API that local servers stream reliably
    return TeamParticipant(Agent(model, name="editor", description="Knows good poems"))


async def main() -> None:
    runtime = ZmqAgentRuntime()
    await host(runtime, editor)
    await runtime.start()
    print("editor: started")
    await runtime.wait_until_stopped()


if __name__ == "__main__":
    asyncio.run(main())
