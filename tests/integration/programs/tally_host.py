"""Hosts the tallies of ``tests/support/tallies.py`` until it is told to stop."""

import asyncio

from tests.integration.programs.reporting import SETTINGS, Commands, report
from tests.support.tallies import Tally
from zmqagents import ZmqAgentRuntime


async def main():
    commands = Commands()
    runtime = ZmqAgentRuntime(**SETTINGS)
    await Tally.register(runtime, "tally", Tally)
    async with runtime:
        report("started")
        await commands.next()
    report("stopped")


asyncio.run(main())
