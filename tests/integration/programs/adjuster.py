"""A host or a client of ``tests.compatibility.claims``."""

import asyncio

from tests.compatibility import claims
from tests.integration.programs.reporting import SETTINGS, Commands, report
from zmqagents import ZmqAgentRuntime


async def main():
    commands = Commands()
    log = SETTINGS.pop("log")
    runtime = ZmqAgentRuntime(**SETTINGS)
    if "state" in SETTINGS:
        await claims.host_adjusters(runtime, log)
    await runtime.start()
    await runtime.wait_for_agents("adjuster")
    report("started")
    if "state" in SETTINGS:
        await runtime.wait_until_stopped()
        return
    while command := await commands.next():
        if command["do"] == "leave_waiting":
            await claims.leave_waiting(runtime, command["prefix"])
        else:
            await claims.finish_waiting(runtime, log, command["prefix"])
        report(command["do"], value=None)


asyncio.run(main())
