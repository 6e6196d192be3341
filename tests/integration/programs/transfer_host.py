"""A host of ``tests.compatibility.transfers``, which calls the methods of jobs on command."""

import asyncio

from tests.compatibility import transfers
from tests.integration.programs.reporting import SETTINGS, Commands, report
from zmqagents import ZmqAgentRuntime


async def serve(runtime, commands):
    while command := await commands.next():
        job = transfers.job_of(runtime, command["job_id"])
        if command["do"] == "parts":
            value = [part.value async for part in job.parts()]
        elif command["do"] == "hosts":
            value = await runtime.wait_for_agents(job.agent.type, count=command["count"])
        else:
            value = await getattr(job, command["do"])(*command.get("arguments", ()))
        report(command["do"], value=getattr(value, "state", value))


async def main():
    commands = Commands()
    log, price = SETTINGS.pop("log"), SETTINGS.pop("price", 10)
    runtime = ZmqAgentRuntime(**SETTINGS)
    await transfers.host_tellers(runtime, log, price)
    await runtime.start()
    report("started")
    async with asyncio.TaskGroup() as tasks:
        serving = tasks.create_task(serve(runtime, commands))
        await runtime.wait_until_stopped()
        serving.cancel()


asyncio.run(main())
