"""Hosts the agents of the HTTP tests."""

import asyncio

from tests.integration.http import shop
from tests.integration.programs.reporting import SETTINGS, Commands, report
from zmqagents import ZmqAgentRuntime


async def main():
    Commands()
    runtime = ZmqAgentRuntime(**SETTINGS)
    await shop.setup(runtime)
    await runtime.start()
    report("ready")
    await runtime.wait_until_stopped()


asyncio.run(main())
