"""A host or a caller of ``tests.support.transcribers``."""

import asyncio

from tests.integration.programs.reporting import SETTINGS, Commands, report
from tests.support.transcribers import Transcriber, burst
from zmqagents import ZmqAgentRuntime


async def main():
    commands = Commands()
    hosted = SETTINGS.pop("hosted", None)
    runtime = ZmqAgentRuntime(**SETTINGS)
    if hosted:
        await Transcriber.register(runtime, "transcriber", lambda: Transcriber(*hosted))
    await runtime.start()
    report("started")
    while command := await commands.next():
        await runtime.wait_for_agents("transcriber", command["hosts"])
        report(command["do"], value=await burst(runtime, command["names"]))


asyncio.run(main())
