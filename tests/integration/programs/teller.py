"""Hosts agents that stream their responses; each part carries the time it was sent."""

from __future__ import annotations

import asyncio
import os
import time

from autogen_core import MessageContext, RoutedAgent, message_handler

from tests.integration.programs.reporting import SETTINGS, Commands, report
from tests.support.messages import Number, Text
from zmqagents import ZmqAgentRuntime, idempotent, send_part


class Teller(RoutedAgent):
    @message_handler
    async def on_number(self, message: Number, ctx: MessageContext) -> Number:
        """So many parts, as quickly as they are read."""
        for _ in range(message.value):
            await send_part(Number(time.monotonic_ns()))
        return message

    @idempotent
    @message_handler
    async def on_text(self, message: Text, ctx: MessageContext) -> Text:
        """Says which process this is, in a part unless the text is empty, and waits."""
        report("asked")
        if message.content:
            await send_part(Text(str(os.getpid())))
        await asyncio.Event().wait()
        return message


async def main() -> None:
    commands = Commands()
    runtime = ZmqAgentRuntime(**SETTINGS)
    await Teller.register(runtime, "teller", lambda: Teller("tells"))
    await runtime.start()
    report("started")
    await runtime.wait_until_stopped()
    del commands


asyncio.run(main())
