"""A member that hosts nothing, unless the setting ``hosts`` is true. It can be told to block its event loop."""

import asyncio
import time

from tests.integration.programs.reporting import SETTINGS, Commands, report
from tests.support.clusters import endpoint_of
from tests.support.tallies import Increment, Tally
from zmqagents import ZmqAgentRuntime, ZmqAgentsError


async def main():
    commands = Commands()
    hosts = SETTINGS.pop("hosts", False)
    runtime = ZmqAgentRuntime(**SETTINGS)
    if hosts:
        await Tally.register(runtime, "tally", Tally)
    report("starting")
    async with runtime:
        report("started", endpoint=endpoint_of(runtime))
        while (command := await commands.next())["do"] != "stop":
            if command["do"] == "block":
                report("blocking")
                time.sleep(3_600)  # noqa: ASYNC251 - until it is killed
            try:
                job = await runtime.submit(Increment(1), await runtime.get("tally", key="a"))
                report("count", value=await job.result())
            except ZmqAgentsError as error:
                report("count", value=repr(error))


asyncio.run(main())
