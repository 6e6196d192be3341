"""A worker whose handlers fork, as with multiprocessing."""

import asyncio
import multiprocessing
import os
import socket
import time

from autogen_core import MessageContext, RoutedAgent, rpc

from tests.integration.programs.reporting import SETTINGS, Commands, report
from zmqagents import ZmqAgentRuntime

FORK = multiprocessing.get_context("fork")


def linger(own):
    report("child", pid=os.getpid(), port=own.getsockname()[1], blocking=os.get_blocking(own.fileno()))
    os.closerange(1, 3)
    os.read(0, 1)  # until the test ends


class Pooled(RoutedAgent):
    @rpc
    async def on_text(self, message: str, ctx: MessageContext) -> int:
        if message == "pool":
            with FORK.Pool(2) as pool:
                return pool.apply(abs, (-7,))
        if message == "terminate":
            child = FORK.Process(target=time.sleep, args=(30,))
            child.start()
            child.terminate()
            child.join()
            return child.exitcode
        own = socket.create_server(("127.0.0.1", 0))
        socket.setdefaulttimeout(5)
        FORK.Process(target=linger, args=(own,)).start()
        return own.getsockname()[1]


async def main():
    Commands()
    runtime = ZmqAgentRuntime(**SETTINGS)
    await Pooled.register(runtime, "pooled", lambda: Pooled("forks"))
    await runtime.start()
    report("started")
    await runtime.wait_until_stopped()


asyncio.run(main())
