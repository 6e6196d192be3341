"""Deployments of ledgers: hosts in Python or C#, sidecars, and a caller in the test's own process."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any

import pytest

from tests.dotnet.programs import HERE, built, shared
from tests.dotnet.test_protobuf import BICEP, install_google_protobuf
from tests.support.cache import cached
from tests.support.clusters import Cluster, endpoint_of, new_cluster, within
from tests.support.forwarders import clean_environment
from tests.support.ledgers import Act, ledger
from tests.support.processes import Launch, Program, programs
from tests.support.timeouts import DEADLINE_S
from zmqagents import ZmqAgentRuntime

PROJECT = HERE / "durable" / "Ledgers.csproj"


class Site:
    """The processes of one cluster. ``network`` has the settings by which they find each other."""

    caller: ZmqAgentRuntime

    def __init__(self, command: list[str], launch: Launch, cluster: Cluster, store: str) -> None:
        self.store = store
        self.cluster = cluster
        self.network: dict[str, Any] = {"cluster": cluster.name, "discovery": "none", "listen": "loopback"}
        self.for_sharps: dict[str, Any] = {}
        self.sharps: list[Program] = []
        self.launch = launch
        self.command = command
        self._numbers = itertools.count(1)

    async def start_caller(self, **settings: Any) -> ZmqAgentRuntime:
        """Start the first process, which is the seed of the others unless they have another way."""
        self.caller = await self.cluster.host(**(self.network | {"state": self.store} | settings))
        if self.network["discovery"] == "none" and "broker_url" not in self.network:
            self.network["seeds"] = endpoint_of(self.caller)
        return self.caller

    async def python(self, program: str, **settings: Any) -> Program:
        """Start ``sidecar`` or ``ledger``."""
        name = f"{program}-{next(self._numbers)}"
        started = await self.launch(program, **(self.network | {"instance_id": name, "state": self.store} | settings))
        started.name = name
        await started.report("started")
        return started

    async def sharp(self, agent: str = "durable", *, prefix: Sequence[str] = (), **settings: Any) -> Program:
        """Start a C# process, whose ``agent`` is "durable", "routed" or "none"."""
        name = f"sharp-{next(self._numbers)}"
        process = await asyncio.create_subprocess_exec(
            *prefix,
            *self.command,
            json.dumps(self.network | self.for_sharps | {"instance_id": name, "agent": agent} | settings),
            env=clean_environment() | {"DOTNET_EnableDiagnostics": "0"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        self.sharps.append(program := Program(name, process))
        await program.report("started")
        return program

    async def served(self, *, sidecar_waits_s: float = 5.0, **settings: Any) -> Program:
        """Start the caller, a sidecar and a host of the durable ledger, and return the host once it gets calls."""
        await self.start_caller()
        _, host = await asyncio.gather(
            self.python("sidecar", discovery_timeout_s=sidecar_waits_s), self.sharp(**settings)
        )
        await self.caller.wait_for_agents("ledger", timeout_s=DEADLINE_S)
        return host

    async def ask(self, verb: str, text: str = "", *, key: str = "ann", **options: Any) -> Any:
        """Call a ledger from Python."""
        return await within(self.caller.send_message(Act(verb, text), ledger(key), **options))

    async def reads(self, entries: str, *, key: str = "ann") -> None:
        """Return once a ledger has these entries."""
        await becomes(lambda: self.ask("read", key=key), entries)


async def becomes(read: Callable[[], Awaitable[Any]], wanted: Any, deadline_s: float = DEADLINE_S) -> None:
    """Return once ``read`` gives that value. AssertionError past the deadline."""
    until_s = asyncio.get_running_loop().time() + deadline_s
    while (found := await read()) != wanted:
        assert asyncio.get_running_loop().time() < until_s, f"{found!r} did not become {wanted!r}"
        await asyncio.sleep(0.05)


def built_ledgers(project: Path, folder: Path) -> list[str]:
    """As ``built``, for the project of the ledgers."""
    library = cached(f"google-protobuf-of-bicep-{BICEP}", install_google_protobuf) / "Google.Protobuf.dll"
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("GOOGLE_PROTOBUF_DLL", str(library))
        return built(project, folder)


@contextlib.asynccontextmanager
async def new_site(factory: pytest.TempPathFactory, store: str | Path) -> AsyncIterator[Site]:
    """A site whose processes have all ended when the block is left. ``store`` is a URL, or a folder for SQLite."""
    url = f"sqlite://{store}/state.db" if isinstance(store, Path) else store
    command = built_ledgers(PROJECT, shared(factory))
    async with new_cluster() as cluster, programs() as launch:
        site = Site(command, launch, cluster, url)
        try:
            yield site
        finally:
            await asyncio.gather(*(program.end() for program in site.sharps))
