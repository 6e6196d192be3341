"""Hosts a scanner of ``tests.support.scanners``, and exchanges messages with another."""

import asyncio

from tests.integration.programs.reporting import SETTINGS, Commands, report
from tests.support.scanners import exchange, host_scanner
from zmqagents import ZmqAgentRuntime


async def main():
    commands = Commands()
    runtime = ZmqAgentRuntime(**SETTINGS)
    await host_scanner(runtime, "there")
    await runtime.start()
    report("started")
    while command := await commands.next():
        report(command["do"], value=await exchange(runtime, "here"))


asyncio.run(main())
