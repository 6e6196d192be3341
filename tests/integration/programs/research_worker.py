"""Hosts one of the research applications."""

import asyncio

from tests.integration.conversations.functions.research.services import serving
from tests.integration.programs.reporting import SETTINGS, Commands, report
from zmqagents import ZmqAgentRuntime


async def main():
    Commands()  # the process ends with the test
    runtime = ZmqAgentRuntime(**SETTINGS.pop("settings"))
    async with serving(runtime, **SETTINGS):
        report("started")
        await runtime.wait_until_stopped()


asyncio.run(main())
