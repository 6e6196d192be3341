"""Hosts ``tests.support.knots`` as the type "old"."""

import asyncio

from tests.integration.programs.reporting import SETTINGS, Commands, report
from tests.support.knots import Knot
from zmqagents import ZmqAgentRuntime


async def main():
    commands = Commands()
    runtime = ZmqAgentRuntime(**SETTINGS)
    await Knot.register(runtime, "old", Knot)
    await runtime.start()
    report("started")
    await commands.next()


asyncio.run(main())
