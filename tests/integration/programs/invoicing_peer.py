"""Hosts a graph, and sends data to that of another release."""

import asyncio

from tests.integration.http.invoicing import DATA, put, submit, support
from tests.integration.programs.reporting import SETTINGS, Commands, report
from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import host


async def main():
    commands = Commands()
    async with ZmqAgentRuntime(**SETTINGS) as runtime:
        await host(runtime, support(), name="old")
        report("started")
        await commands.next()
        await runtime.wait_for_agents("new")
        report("talk", value=[await put(runtime, "new", "ann", text="Hi", data=DATA), await submit(runtime, "new")])
        await runtime.wait_until_stopped()


if __name__ == "__main__":
    asyncio.run(main())
