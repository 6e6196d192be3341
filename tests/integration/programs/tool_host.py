"""Hosts a tool behind an approval handler; stops when its handler has seen "stop"."""

from __future__ import annotations

import asyncio

from autogen_core import DefaultInterventionHandler, FunctionCall, TypeSubscription
from autogen_core.tool_agent import ToolAgent, ToolException
from autogen_core.tools import FunctionTool

from tests.integration.programs.reporting import SETTINGS, Commands, report
from tests.support.agents import Echo
from tests.support.messages import Text
from zmqagents import ZmqAgentRuntime


class Supervisor(DefaultInterventionHandler):
    """Asks the test, as it would ask a person."""

    def __init__(self):
        self.commands = Commands()
        self.has_terminated = False

    async def on_send(self, message, *, message_context, recipient):
        if isinstance(message, FunctionCall):
            report("asked", id=message.id)
            if (await self.commands.next())["do"] != "approve":
                raise ToolException(message.id, "denied", message.name)
        return message

    async def on_publish(self, message, *, message_context):
        self.has_terminated |= message == Text("stop")
        return message


async def main() -> None:
    ran = []

    async def run(command: str) -> str:
        ran.append(command)
        return f"ran {command}"

    supervisor = Supervisor()
    runtime = ZmqAgentRuntime(intervention_handlers=[supervisor], **SETTINGS)
    await ToolAgent.register(runtime, "tools", lambda: ToolAgent("tools", [FunctionTool(run, "runs a command")]))
    await Echo.register(runtime, "echo", Echo)
    await runtime.add_subscription(TypeSubscription("control", "echo"))
    await runtime.start()
    report("started")
    await runtime.stop_when(lambda: supervisor.has_terminated, check_period=0.01)
    report("stopped", ran=ran)


asyncio.run(main())
