"""A host or a reader of ``tests.unit.runtime.durable.speakers``."""

import asyncio

from tests.integration.programs.reporting import SETTINGS, Commands, report
from tests.unit.runtime.durable.speakers import Speaker, Speech, shown, submit
from zmqagents import ZmqAgentRuntime


async def main():
    commands = Commands()
    runtime = ZmqAgentRuntime(**SETTINGS)
    if "state" in SETTINGS:
        await Speaker.register(runtime, "speaker", Speaker)
    await runtime.start()
    await runtime.wait_for_agents("speaker")
    report("started")
    while command := await commands.next():
        jobs = await submit(runtime, Speech(command["tokens"]), command["streams"])
        report(command["do"], value=await asyncio.gather(*(shown(job.parts()) for job in jobs)))


asyncio.run(main())
