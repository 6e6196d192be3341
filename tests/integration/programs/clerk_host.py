"""Hosts the clerk of one framework."""

import asyncio
from pathlib import Path

from tests.integration.conversations.conformance.script import Log
from tests.integration.http.clerks import CLERKS
from tests.integration.programs.reporting import SETTINGS, Commands, report
from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import host


async def main():
    commands = Commands()
    Log.folder = Path(SETTINGS["logs"])
    async with ZmqAgentRuntime(**SETTINGS["runtime"]) as runtime:
        await commands.next()
        await host(runtime, CLERKS[SETTINGS["framework"]](), name="clerk", **SETTINGS.get("options", {}))
        report("host", value=None)
        await commands.next()


if __name__ == "__main__":
    asyncio.run(main())
