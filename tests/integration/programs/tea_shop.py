"""Hosts an agent of ``framework`` on the model at ``url``, and reports its tool calls.

A tool returns only when the test sends a command, so the test can kill or stop it first.
"""

import asyncio

from tests.integration.conversations import real_clients
from tests.integration.programs.reporting import SETTINGS, Commands, report
from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import host, tool_call_key


async def main():
    commands = Commands()

    async def run(*call):
        report("tool", call=call, key=tool_call_key())
        await commands.next()

    async def look_up(order: int) -> str:
        """Look up an order."""
        await run("look_up", order)
        return "Delivered."

    async def refund(order: int, percent: int = 100) -> str:
        """Refund an order."""
        await run("refund", order, percent)
        return "Refunded."

    framework = getattr(real_clients, SETTINGS["framework"])
    fields = {"system_message": None, "model_client_stream": True} if framework is real_clients.agentchat else {}
    agent = framework(SETTINGS["api"], SETTINGS["url"], [look_up], refund, **fields)
    async with ZmqAgentRuntime(discovery="none", listen="loopback", **SETTINGS["runtime"]) as runtime:
        await host(runtime, agent, name="shop", stream=SETTINGS["stream"])
        report("ready")
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main())
