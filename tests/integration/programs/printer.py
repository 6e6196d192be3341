"""Hosts the type "printer" with ``per_cluster=1``. A handler locks the file ``device``, and responds with its host."""

import asyncio
import fcntl
import os
from pathlib import Path

from autogen_core import MessageContext, RoutedAgent, rpc

from tests.integration.programs.reporting import SETTINGS, Commands, report
from zmqagents import ZmqAgentRuntime, concurrency

DEVICE = Path(SETTINGS.pop("device"))


@concurrency(per_cluster=1)
class Printer(RoutedAgent):
    @rpc
    async def on_page(self, message: int, ctx: MessageContext) -> int:
        with DEVICE.open("w") as device:  # noqa: ASYNC230
            fcntl.flock(device, fcntl.LOCK_EX | fcntl.LOCK_NB)  # which fails beside another handler
            await asyncio.sleep(0.01)
        return os.getpid()


async def main():
    commands = Commands()
    async with ZmqAgentRuntime(**SETTINGS) as runtime:
        await Printer.register(runtime, "printer", lambda: Printer("Prints"))
        report("started")
        await commands.next()


asyncio.run(main())
