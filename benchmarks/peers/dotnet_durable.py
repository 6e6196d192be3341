"""zmqagents, with calls that a C# DurableAgent answers, and whose states a sidecar commits."""

from __future__ import annotations

import asyncio
import fcntl
import os
import sys
import tempfile
from asyncio.subprocess import PIPE, Process
from contextlib import suppress
from pathlib import Path

from benchmarks import load
from benchmarks.processes import SHARED_FOLDER
from benchmarks.wire import BenchError
from tools.lib.dotnet import build_program

from .base import Adapter, Address, Server
from .databases import ServerProcesses
from .kept_agents import KeepingCaller

_PROJECT = Path(__file__).parent / "dotnet/Hosted.csproj"
_ITEM_BYTES = 100  # of an item in the state of Hosted.cs


def _built() -> list[str]:
    """Return the command of the C# program. The first side that asks builds it."""
    folder = Path(os.environ[SHARED_FOLDER], "dotnet")
    folder.mkdir(exist_ok=True)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        return build_program(_PROJECT, folder)


class DotnetServer(ServerProcesses, Server):
    """Runs the C# program, whose agents have states of the option ``state_bytes``."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        await super().start(address)
        command = await asyncio.to_thread(_built)
        items = str(self.options["state_bytes"] // _ITEM_BYTES)
        process = await asyncio.create_subprocess_exec(*command, address["cluster"], items, stdin=PIPE, stdout=PIPE)
        self._stack.push_async_callback(process.communicate, b"")  # which ends its input
        output = process.stdout or asyncio.StreamReader()
        if (line := await asyncio.wait_for(output.readline(), load.CALL_TIMEOUT_S)) != b"started\n":
            raise BenchError(f"the C# program did not start: {line!r}")
        return address


class Sidecar(ServerProcesses):
    """Runs the sidecar's command, with SQLite."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        await super().start(address)
        folder = self._stack.enter_context(tempfile.TemporaryDirectory(prefix="zmqagents-bench-"))
        options = "--cluster", address["cluster"], "--state", f"sqlite://{folder}/states.db"
        command = sys.executable, "-m", "zmqagents", "run", "zmqagents.sidecar:setup", *options
        self._stack.push_async_callback(_terminate, await asyncio.create_subprocess_exec(*command))
        return address


async def _terminate(process: Process) -> None:
    with suppress(ProcessLookupError):
        process.terminate()
    await process.wait()


ADAPTER = Adapter(KeepingCaller, DotnetServer, Sidecar)
