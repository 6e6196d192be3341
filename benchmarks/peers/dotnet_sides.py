"""The sides whose work is done by a C# program from ``dotnet/``, or by a sidecar."""

from __future__ import annotations

import asyncio
import fcntl
import json
import os
import sys
import tempfile
from asyncio.subprocess import PIPE, Process
from contextlib import suppress
from pathlib import Path

import zmqagents
from benchmarks import load
from benchmarks.processes import SHARED_FOLDER
from benchmarks.serving import Command
from benchmarks.wire import BenchError, Json
from tools.lib.dotnet import build_program

from .base import Address, Server
from .databases import ServerProcesses
from .kept_agents import AGENTS

_PLAIN = Path(__file__).parent / "dotnet/plain/Echo.csproj"
_HOSTED = Path(__file__).parent / "dotnet/hosted/Hosted.csproj"
_ITEM_BYTES = 100  # of an item in the state of Hosted.cs


def _built(project: Path) -> list[str]:
    """Return the command of a program with the library of this side's release. The first side that asks builds it."""
    folder = Path(os.environ[SHARED_FOLDER], f"dotnet-{zmqagents.__version__}")
    folder.mkdir(exist_ok=True)
    os.environ["BenchSource"] = str(Path(zmqagents.__file__).parents[1])  # noqa: SIM112 - a property of the project
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        return build_program(project, folder)


class _Program(ServerProcesses):
    """A side that is a C# program."""

    _process: Process

    async def _launch(self, project: Path, *arguments: str) -> None:
        command = await asyncio.to_thread(_built, project)
        self._process = await asyncio.create_subprocess_exec(*command, *arguments, stdin=PIPE, stdout=PIPE)
        self._stack.push_async_callback(self._process.communicate, b"")  # which ends its input
        if (line := await self._read(0)) != b"started\n":
            raise BenchError(f"the C# program did not start: {line!r}")

    async def _read(self, work_s: float) -> bytes:
        output = self._process.stdout or asyncio.StreamReader()
        return await asyncio.wait_for(output.readline(), work_s + load.CALL_TIMEOUT_S)


class DotnetServer(_Program, Server):
    """Answers calls. With the option ``hosted`` it uses ZmqAgents.Hosting, and with ``state_bytes`` a DurableAgent."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        await super().start(address)
        if "state_bytes" in self.options:
            await self._launch(_HOSTED, address["cluster"], str(self.options["state_bytes"] // _ITEM_BYTES))
        elif self.options.get("hosted"):
            await self._launch(_HOSTED, address["cluster"])
        else:
            await self._launch(_PLAIN, address["cluster"], "server")
        return address


class DotnetCaller(_Program):
    """Calls AGENTS agents in turn; option ``type``: which."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"concurrent": self.concurrent}

    async def start(self, address: Address) -> Address:
        """See Side."""
        await super().start(address)
        await self._launch(_PLAIN, address["cluster"], "caller")
        return address

    async def concurrent(self, size: int, in_flight: int, seconds: float) -> Json:
        """See load.concurrent."""
        work = {"Type": self.options["type"], "Agents": AGENTS, "Text": load.payload(size)}
        if self._process.stdin is not None:
            self._process.stdin.write(json.dumps(work | {"InFlight": in_flight, "Seconds": seconds}).encode() + b"\n")
        if not (line := await self._read(seconds)):
            raise BenchError("the C# caller has ended")
        made: Json = json.loads(line)
        return made


class Sidecar(ServerProcesses):
    """Runs the sidecar's command, with SQLite on the disk that the persisted Python agents use."""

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
