"""What a new process pays for importing the runtime; with the option ``autogen``, for a script without it."""

from __future__ import annotations

import asyncio
import json
import os
import sys
import tempfile
import time
from asyncio.subprocess import PIPE

from benchmarks.serving import Command
from benchmarks.wire import BenchError, Json

from .base import Adapter, Address, Side

_AGENT = """
import asyncio, json, secrets, sys, time
from autogen_core import AgentId, BaseAgent

class Echo(BaseAgent):
    async def on_message_impl(self, message, ctx):
        return message
"""

# It goes on to a first call, which shows how much of a cheaper import is only paid later.
_OWN_SCRIPT = """
modules, begun_s = len(sys.modules), time.process_time()
from zmqagents import ZmqAgentRuntime
result = {"import_ms": (time.process_time() - begun_s) * 1e3, "modules": len(sys.modules) - modules}

async def main():
    async with ZmqAgentRuntime(cluster=secrets.token_hex(8), listen="loopback") as runtime:
        await Echo.register(runtime, "echo", lambda: Echo("Echoes"))
        await runtime.send_message("Hello", AgentId("echo", "1"))
        result["total_ms"] = (time.process_time() - begun_s) * 1e3

asyncio.run(main())
print(json.dumps(result))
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


class Importer(Side):
    """Starts processes that have their bytecode cached, as an installed package has."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"import_runtime": self.import_runtime, "run_script": self.run_script}

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._cache = tempfile.TemporaryDirectory(prefix="zmqagents-bench-")
        await self._run()
        return address

    async def stop(self) -> None:
        """See Side."""
        self._cache.cleanup()

    async def import_runtime(self) -> Json:
        """The CPU time and the number of modules."""
        result: Json = json.loads(await self._run())
        return result

    async def run_script(self) -> float:
        """The milliseconds from the script's launch to its exit."""
        begun_s = time.monotonic()
        await self._run()
        return (time.monotonic() - begun_s) * 1e3

    async def _run(self) -> bytes:
        program = _AGENT + (_AUTOGEN_SCRIPT if self.options.get("autogen") else _OWN_SCRIPT)
        environment = os.environ | {"PYTHONDONTWRITEBYTECODE": "", "PYTHONPYCACHEPREFIX": self._cache.name}
        process = await asyncio.create_subprocess_exec(sys.executable, "-c", program, stdout=PIPE, env=environment)
        output, _ = await process.communicate()
        if process.returncode:
            raise BenchError(f"the import has failed with status {process.returncode}")
        return output


ADAPTER = Adapter(Importer)
