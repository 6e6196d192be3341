"""zmqagents, with calls that are answered by a C# program."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
import tempfile
from pathlib import Path

from benchmarks.wire import BenchError
from tools.lib.dotnet import build_program

from .base import Adapter, Address, Server
from .zmqagents_runtime import ZmqCaller

_START_S = 30.0


class DotnetServer(Server):
    """Builds and starts the program dotnet/Echo.cs, and does nothing else."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._folder = Path(tempfile.mkdtemp(prefix="bench-dotnet-"))
        project = Path(__file__).parent / "dotnet" / "Echo.csproj"
        command = await asyncio.to_thread(build_program, project, self._folder)
        self._process = await asyncio.create_subprocess_exec(
            *command, address["cluster"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        output = self._process.stdout or asyncio.StreamReader()
        line = await asyncio.wait_for(output.readline(), _START_S)
        if line != b"started\n":
            raise BenchError(f"the C# program did not start: {line!r}")
        return address

    async def stop(self) -> None:
        """See Side."""
        await self._process.communicate(b"")  # which ends its input
        shutil.rmtree(self._folder, ignore_errors=True)


ADAPTER = Adapter(ZmqCaller, DotnetServer)
