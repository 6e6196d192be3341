"""Runs the containers of examples/deploy as local processes, with their commands and environments.

Each has its own loopback address, like a pod. Only what the container engine would provide is substituted in commands
and variables: ``0.0.0.0`` becomes that address, ports become free ones, Service names become addresses, the secrets'
mount path becomes a folder of the test, and ``metadata.name`` becomes the pod's name. A test may name another store.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import re
import signal
import subprocess
import urllib.error
import urllib.request
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

from tests.deploy.files import DOCKERFILES, FORWARDER_SECRETS, POD_NAME, SECRETS, Container, Probe, redis_command
from tests.deploy.images import made
from tests.support.ports import free_port
from tests.support.processes import DEADLINE_S, Program
from tests.support.requirements import require_tool

REDIS_PORT = 6379

_PROBE_S = 5.0
_EVERY_S = 0.1  # between two runs of a probe


class TextProgram(Program):
    """A program that prints lines of text."""

    def __init__(self, name: str, process: asyncio.subprocess.Process) -> None:
        self.lines: list[str] = []
        super().__init__(name, process)

    async def _read_reports(self) -> None:
        assert self._process.stdout is not None
        async for line in self._process.stdout:
            self.lines.append(line.decode().rstrip("\n"))


class Pod:
    """One container that runs, and the address that it has."""

    def __init__(self, site: Site, container: Container, address: str, program: TextProgram) -> None:
        self.container = container
        self.address = address
        self.program = program
        self._site = site

    async def get(self, probe: Probe) -> tuple[int, str]:
        """Status and body of an HTTP probe; 0 if nobody answers."""
        return await self._site.get(self.address, probe)

    async def passes(self, probe: Probe) -> bool:
        """Whether the probe passes."""
        if probe.command:
            process = await self._site.run(self.container, probe.command, self.address, self.container.name)
            await asyncio.wait_for(process.communicate(), DEADLINE_S)
            return process.returncode == 0
        status, _ = await self.get(probe)
        return 200 <= status < 400  # as Kubernetes judges

    async def until(self, probe: Probe) -> None:
        """Return once the probe passes. AssertionError if it doesn't."""
        loop = asyncio.get_running_loop()
        until = loop.time() + DEADLINE_S
        while not await self.passes(probe):
            assert loop.time() < until, f"{self.container} fails {probe}:\n{self.program.stderr}"
            await asyncio.sleep(_EVERY_S)


class Site:
    """Where pods run, and the names that they know."""

    def __init__(self, folder: Path) -> None:
        self.names: dict[str, list[str]] = {}
        """The addresses of each Service (Kubernetes) or service (Compose)."""
        self.place = made()
        self.secrets = folder / "secrets"
        self.secrets.mkdir()
        self.forwarder_secrets = folder / "forwarder-secrets"
        self.forwarder_secrets.mkdir()
        self.store_url = ""
        """If set, it replaces the containers' own."""
        self._folder = folder
        self._ports: dict[int, int] = {}
        self._pods: list[Pod] = []
        self._store: asyncio.subprocess.Process | None = None

    def port(self, number: int) -> int:
        """The free port that stands for this one, on all addresses."""
        while number not in self._ports:
            free = free_port("")
            if free not in self._ports.values():
                self._ports[number] = free
        return self._ports[number]

    def give(self, name: str, count: int) -> list[str]:
        """Addresses for so many pods behind a name."""
        self.names[name] = [f"127.{random.randint(1, 254)}.{random.randint(0, 254)}.{n + 2}" for n in range(count)]
        return self.names[name]

    async def get(self, address: str, probe: Probe) -> tuple[int, str]:
        """Status and body of an HTTP probe of the pod with that address; 0 if nobody answers."""
        url = f"http://{address}:{self.port(probe.port)}{probe.path}"

        def fetch() -> tuple[int, str]:
            try:
                with urllib.request.urlopen(url, timeout=_PROBE_S) as answer:
                    return answer.status, answer.read().decode()
            except urllib.error.HTTPError as error:
                with error:
                    return error.code, error.read().decode()
            except OSError:
                return 0, ""

        return await asyncio.to_thread(fetch)

    def make_secrets(self, *arguments: str, stdin: str = "") -> str:
        """Run that program of the example's image, and return its output."""
        return subprocess.run(
            [self.place.commands / "python", "make_secrets.py", *arguments],
            cwd=self.place.folders[DOCKERFILES["zmqagents-example"]],
            env={"PATH": str(self.place.commands)},
            input=stdin,
            stdout=subprocess.PIPE,
            text=True,
            check=True,
            timeout=DEADLINE_S,
        ).stdout

    async def start_redis(self, name: str) -> None:
        """Run the overlay's store behind that name. Return once it accepts connections."""
        program = require_tool("redis-server")
        [address] = self.give(name, 1)
        port = self.port(REDIS_PORT)
        placed = ["--bind", address, "--port", str(port), "--dir", str(self._folder)]
        command = [*self.inside(address), program, *redis_command()[1:], *placed]
        self._store = await asyncio.create_subprocess_exec(*command, stdout=subprocess.DEVNULL)
        asked = [*self.inside(address), "redis-cli", "-h", address, "-p", str(port), "ping"]
        loop = asyncio.get_running_loop()
        until = loop.time() + DEADLINE_S
        while (await asyncio.to_thread(subprocess.run, asked, capture_output=True, check=False)).stdout != b"PONG\n":
            assert loop.time() < until, "the store does not answer"
            await asyncio.sleep(_EVERY_S)

    def inside(self, address: str) -> list[str]:
        """The prefix that runs a command on the host with that address."""
        return []

    async def start(self, container: Container, address: str, name: str) -> Pod:
        """Run it as the pod of that name."""
        process = await self.run(container, container.command, address, name)
        self._pods.append(Pod(self, container, address, TextProgram(name, process)))
        return self._pods[-1]

    async def run(
        self, container: Container, command: Sequence[str], address: str, name: str
    ) -> asyncio.subprocess.Process:
        """A command in the container's surroundings."""
        first, *rest = (self.fitted(word, address) for word in command)
        return await asyncio.create_subprocess_exec(
            *self.prefix(container, address),
            self.place.commands / first,
            *rest,
            cwd=self.place.folders[container.image.file],
            env={
                "PATH": f"{self.place.commands}:{os.environ['PATH']}",
                "HOME": "/nonexistent",
                **self.environment(container, address, name),
            },
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )

    def prefix(self, container: Container, address: str) -> list[str]:
        """The prefix of each command."""
        return []

    def environment(self, container: Container, address: str, name: str) -> dict[str, str]:
        """The container's environment as it has to be here."""
        given = {variable: name if value == POD_NAME else value for variable, value in container.environment.items()}
        if self.store_url and "ZMQAGENTS_STATE" in given:
            given["ZMQAGENTS_STATE"] = self.store_url
        return {variable: self.fitted(value, address) for variable, value in given.items()} | self.own(given, address)

    def own(self, given: dict[str, str], address: str) -> dict[str, str]:
        """The variables that keep a process to its own address and a free port."""
        port = {"ZMQAGENTS_PORT": str(self.port(int(given["ZMQAGENTS_PORT"])))} if "ZMQAGENTS_PORT" in given else {}
        return port | ({"ZMQAGENTS_LISTEN": address} if "ZMQAGENTS_STATE" in given else {})

    def fitted(self, text: str, address: str) -> str:
        """The text with addresses, ports and paths of this machine."""
        text = text.replace(SECRETS, str(self.secrets))
        text = text.replace(FORWARDER_SECRETS, str(self.forwarder_secrets))
        text = re.sub(r"\b(?:0\.0\.0\.0|127\.0\.0\.1):(\d+)", lambda m: f"{address}:{self.port(int(m[1]))}", text)
        return re.sub(r"(tcp|sealed|redis)://([a-z][\w-]*):(\d+)", self._looked_up, text)

    def _looked_up(self, found: re.Match[str]) -> str:
        return ",".join(f"{found[1]}://{address}:{self.port(int(found[3]))}" for address in self.names[found[2]])

    async def stop(self) -> None:
        """SIGTERM to all at once; each has to end with 0 within its grace period."""
        for pod in self._pods:
            pod.program.signal(signal.SIGTERM)
        for pod in self._pods:
            code = await pod.program.exit_code(pod.container.grace_s)
            assert code == 0, f"{pod.container} ended with {code}:\n{pod.program.stderr}"

    async def end(self) -> None:
        """Kill what still runs."""
        await asyncio.gather(*(pod.program.end() for pod in self._pods))
        if self._store is not None:
            self._store.kill()
            await self._store.wait()


@contextlib.asynccontextmanager
async def new_site[SomeSite: "Site"](site: SomeSite) -> AsyncIterator[SomeSite]:
    """The site; all its processes end with the block."""
    try:
        yield site
    finally:
        await site.end()
