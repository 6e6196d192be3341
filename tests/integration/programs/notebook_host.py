"""Hosts the agent that keeps long notes."""

import asyncio
from pathlib import Path

from tests.integration.conversations.conformance.script import Log
from tests.integration.conversations.notebooks import host_notebook
from tests.integration.programs.reporting import SETTINGS, Commands, report
from zmqagents import ZmqAgentRuntime


async def main():
    commands = Commands()
    Log.folder = Path(SETTINGS["logs"])
    async with ZmqAgentRuntime(**SETTINGS["runtime"]) as runtime:
        await commands.next()
        await host_notebook(runtime, SETTINGS["framework"])
        report("host", value=None)
        await commands.next()


if __name__ == "__main__":
    asyncio.run(main())
