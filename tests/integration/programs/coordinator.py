"""The coordinator of AutoGen's documentation: calls the worker once, and ends."""

from __future__ import annotations

import asyncio

from autogen_core import AgentId

from tests.integration.programs.reporting import SETTINGS, Commands, report
from tests.support.messages import Text
from zmqagents import ZmqAgentRuntime


async def main() -> None:
    commands = Commands()
    runtime = ZmqAgentRuntime(**SETTINGS)
    await runtime.start()
    report("started")
    answer = await runtime.send_message(Text("hello"), AgentId("worker", "default"))
    report("answered", text=answer.content)
    await runtime.stop_when_idle()
    del commands


asyncio.run(main())
