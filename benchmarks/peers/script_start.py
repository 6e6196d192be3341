"""A script that makes one local call; with the option ``autogen``, on AutoGen's own runtime."""

from __future__ import annotations

import asyncio
import os
import sys
import tempfile
import time

from benchmarks.serving import Command
from benchmarks.wire import BenchError

from .base import Adapter, Address, Side

_AGENT = """
import asyncio, secrets
from autogen_core import AgentId, BaseAgent

class Echo(BaseAgent):
    async def on_message_impl(self, message, ctx):
        return message
"""

_OWN_SCRIPT = """
from zmqagents import ZmqAgentRuntime

async def main():
    async with ZmqAgentRuntime(cluster=secrets.token_hex(8), listen="loopback") as runtime:
        await Echo.register(runtime, "echo", lambda: Echo("Echoes"))
        await runtime.send_message("Hello", AgentId("echo", "1"))

asyncio.run(main())
"""

_AUTOGEN_SCRIPT = """
from autogen_core import SingleThreadedAgentRuntime

async def main():
    runtime = SingleThreadedAgentRuntime()
    runtime.start()
    await Echo.register(runtime, "echo", lambda: Echo("Echoes"))
    await runtime.send_message("Hello", AgentId("echo", "1"))
    await runtime.close()

asyncio.run(main())
"""


class Launcher(Side):
    """Starts processes that have their bytecode cached, as an installed package has."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"run_script": self.run_script}

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._cache = tempfile.TemporaryDirectory(prefix="zmqagents-bench-")
        await self._run()
        return address

    async def stop(self) -> None:
        """See Side."""
        self._cache.cleanup()

    async def run_script(self) -> float:
        """The milliseconds from the script's launch to its exit."""
        begun_s = time.monotonic()
        await self._run()
        return (time.monotonic() - begun_s) * 1e3

    async def _run(self) -> None:
        program = _AGENT + (_AUTOGEN_SCRIPT if self.options.get("autogen") else _OWN_SCRIPT)
        environment = os.environ | {"PYTHONDONTWRITEBYTECODE": "", "PYTHONPYCACHEPREFIX": self._cache.name}
        process = await asyncio.create_subprocess_exec(sys.executable, "-c", program, env=environment)
        if await process.wait():
            raise BenchError(f"the script has failed with status {process.returncode}")


ADAPTER = Adapter(Launcher)
