"""Hosts the agent of ``tests/compatibility/reports.py``."""

import asyncio

from tests.compatibility.reports import Reporter
from tests.integration.programs.reporting import SETTINGS, Commands
from zmqagents import ZmqAgentRuntime


async def main():
    commands = Commands()
    runtime = ZmqAgentRuntime(**SETTINGS["runtime"])
    await Reporter.register(runtime, "reporter", Reporter)
    async with runtime:
        await commands.next()


if __name__ == "__main__":
    asyncio.run(main())
