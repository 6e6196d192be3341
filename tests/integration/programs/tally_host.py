"""Hosts the tallies of ``tests/support/tallies.py`` until it is told to stop. It also calls other agents."""

import asyncio

from autogen_core import AgentId
from autogen_core.exceptions import UndeliverableException

from tests.integration.programs.reporting import SETTINGS, Commands, report
from tests.support.tallies import Increment, Tally
from zmqagents import ZmqAgentRuntime


async def main():
    commands = Commands()
    runtime = ZmqAgentRuntime(**SETTINGS)
    await Tally.register(runtime, "tally", Tally)
    async with runtime:
        report("started")
        while "agent" in (command := await commands.next()):
            try:
                report("called", result=await runtime.send_message(Increment(1), AgentId.from_str(command["agent"])))
            except UndeliverableException as error:
                report("called", error=str(error))
    report("stopped")


asyncio.run(main())
