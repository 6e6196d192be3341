"""An idle cluster with a key, and with the option ``settings``.

This process has its own network namespace, so its loopback interface carries only the traffic of the members, which are
its children. They join through the first one, and print a line whenever they learn of a join or a failure.
"""

from __future__ import annotations

import asyncio
import json
import re
import signal
import subprocess
import sys
import time
from asyncio.subprocess import DEVNULL, PIPE, Process
from contextlib import suppress
from dataclasses import dataclass, field

import psutil

from benchmarks.serving import Command
from benchmarks.wire import BenchError, Json

from .base import LOCALHOST, Adapter, Address, Side, free_port

_TIMEOUT_S = 100.0  # below the conductor's timeout for a command
_POLL_S = 0.01
_ETHERNET_HEADER_BYTES = 14  # which a network card counts, and the loopback interface doesn't
_REPORT = re.compile(r"(joined|failed): (\S+)")

_MEMBER = """
import asyncio, json, sys
from zmqagents import ZmqAgentRuntime

async def main(settings):
    async with ZmqAgentRuntime(discovery="none", listen="loopback", **settings) as runtime:
        print("joined:", settings["instance_id"], flush=True)
        async for peer, is_there in runtime.peer_changes():
            print("joined:" if is_there else "failed:", peer.instance_id, flush=True)

asyncio.run(main(json.loads(sys.argv[1])))
"""


@dataclass
class Member:
    """A process of the cluster, and what it has reported."""

    name: str
    process: Process
    known: set[str] = field(default_factory=set)
    """The members that it believes to be alive, including itself."""
    failed: set[str] = field(default_factory=set)

    async def read_reports(self) -> None:
        """Follow its output until it has exited."""
        async for line in self.process.stdout or asyncio.StreamReader():
            for event, name in _REPORT.findall(line.decode()):
                if event == "joined":
                    self.known.add(name)
                else:
                    self.known.discard(name)
                    self.failed.add(name)
        await self.process.wait()

    def kill(self) -> None:
        """End it, even if it is frozen."""
        with suppress(ProcessLookupError):
            self.process.kill()


class Cluster(Side):
    """Starts the members, and observes them."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        own = (self.add_member, self.traffic, self.notice)
        return super().commands() | {command.__name__: command for command in own}

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._members: list[Member] = []
        self._readers: list[asyncio.Task[None]] = []
        self._cluster = address["cluster"]
        self._settings = {**self.options.get("settings", {}), **address.get("settings", {})}
        await asyncio.to_thread(subprocess.run, ["ip", "link", "set", "lo", "up"], check=True)
        self._seed_port = free_port()
        return address

    async def stop(self) -> None:
        """See Side."""
        for member in self._members:
            member.kill()
        await asyncio.gather(*self._readers)

    def _command(self, name: str) -> list[str]:
        settings = {**self._settings, "cluster": self._cluster, "instance_id": name}
        if self._members:
            settings["seeds"] = [f"tcp://{LOCALHOST}:{self._seed_port}"]
        else:
            settings["port"] = self._seed_port
        return [sys.executable, "-c", _MEMBER, json.dumps(settings)]

    async def add_member(self) -> None:
        """Start a member, and return once all know each other."""
        name = f"member-{len(self._readers)}"
        command = self._command(name)
        member = Member(name, await asyncio.create_subprocess_exec(*command, stdin=DEVNULL, stdout=PIPE))
        self._members.append(member)
        self._readers.append(asyncio.create_task(member.read_reports()))
        await self._until_all_agree()

    async def traffic(self, seconds: float) -> Json:
        """What the average member receives plus what it sends, each second."""
        begun_s = time.monotonic()
        before = psutil.net_io_counters(pernic=True)["lo"]
        await asyncio.sleep(seconds)
        after = psutil.net_io_counters(pernic=True)["lo"]
        member_s = (time.monotonic() - begun_s) * len(self._members)
        self._check_health()
        packets = after.packets_sent - before.packets_sent
        sent_bytes = after.bytes_sent - before.bytes_sent + packets * _ETHERNET_HEADER_BYTES
        return {"bytes": 2 * sent_bytes / member_s, "packets": 2 * packets / member_s}

    async def notice(self, signal_name: str) -> float:
        """Send that signal to the newest member; return the seconds until all others have reported its failure."""
        self._check_health()
        victim = self._members.pop()
        try:
            begun_s = time.monotonic()
            victim.process.send_signal(signal.Signals[signal_name])
            await self._until_all_agree()
            return time.monotonic() - begun_s
        finally:
            victim.kill()

    async def _until_all_agree(self) -> None:
        names = {member.name for member in self._members}
        until_s = time.monotonic() + _TIMEOUT_S
        while any(member.known != names for member in self._members):
            self._check_health()
            if time.monotonic() > until_s:
                raise BenchError(f"the members still disagree on who is alive after {_TIMEOUT_S:g} s")
            await asyncio.sleep(_POLL_S)

    def _check_health(self) -> None:
        """Raises BenchError after a crash or a false alarm, since the figures are those of a healthy cluster."""
        failed = {name for member in self._members for name in member.failed}
        for member in self._members:
            if member.process.returncode is not None:
                raise BenchError(f"{member.name} has exited with status {member.process.returncode}")
            if member.name in failed:
                raise BenchError(f"{member.name} was falsely reported dead; use a quieter machine, or fewer --nodes")


ADAPTER = Adapter(Cluster)
