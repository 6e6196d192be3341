"""A process that keeps running after its event loop has ended, without stopping its runtime."""

from __future__ import annotations

import asyncio
import gc
import os
import threading

from autogen_core import AgentId, MessageContext, RoutedAgent, message_handler

from tests.integration.programs.reporting import SETTINGS, report
from tests.support.messages import Text
from tests.support.timeouts import DEADLINE_S
from zmqagents import ZmqAgentRuntime


class Ending(RoutedAgent):
    """Lets the program's event loop end, and never answers."""

    def __init__(self) -> None:
        super().__init__("ends it")
        self.begun = asyncio.Event()

    @message_handler
    async def on_text(self, message: Text, ctx: MessageContext) -> None:
        self.begun.set()
        await asyncio.Event().wait()


async def main() -> None:
    runtime = ZmqAgentRuntime(**SETTINGS)
    ending = Ending()
    await ending.register_instance(runtime, AgentId("ending", "default"))
    await runtime.start()
    report("started")
    await asyncio.wait_for(ending.begun.wait(), DEADLINE_S)


how = SETTINGS.pop("how")
if how == "run":
    asyncio.run(main())
else:
    loop = asyncio.new_event_loop()
    loop.run_until_complete(main())
    if how == "close":
        loop.close()
    del loop
    gc.collect()
for thread in threading.enumerate():
    if thread is not threading.main_thread():
        thread.join(10)
report("ended", threads=[thread.name for thread in threading.enumerate()])
os.read(0, 1)  # until the test ends
