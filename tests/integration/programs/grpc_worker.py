"""A worker with AutoGen's own gRPC runtime, whose agent never answers."""

from __future__ import annotations

import asyncio

from autogen_core import MessageContext, RoutedAgent, message_handler
from autogen_ext.runtimes.grpc import GrpcWorkerAgentRuntime

from tests.integration.programs.reporting import SETTINGS, Commands, report
from tests.support.messages import Text


class Patient(RoutedAgent):
    @message_handler
    async def on_text(self, message: Text, ctx: MessageContext) -> Text:
        report("begun")
        await asyncio.get_running_loop().create_future()
        return message


async def main() -> None:
    commands = Commands()
    runtime = GrpcWorkerAgentRuntime(SETTINGS["address"])
    await runtime.start()
    await Patient.register(runtime, "patient", lambda: Patient("waits for ever"))
    report("started")
    await commands.next()


asyncio.run(main())
