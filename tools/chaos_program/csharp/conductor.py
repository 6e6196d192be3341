"""One run of the bank: its C# hosts, its sidecars, which are the pipeline's workers, and their faults."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import subprocess
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from signal import SIGCONT, SIGKILL, SIGSTOP
from typing import cast

from autogen_core import AgentId, TopicId
from autogen_core.exceptions import UndeliverableException

from tools.chaos_program.csharp.audit import TELLER, TYPES, Booking, Transfer, wrong_bookings
from tools.chaos_program.pipeline.conductor import MAX_AGENTS, Conductor
from tools.chaos_program.pipeline.modes import MAX_FAULT_S, Mode
from tools.chaos_program.pipeline.stages import RESEND_S, Entrance, Work
from tools.chaos_program.pipeline.stores import FileStore, ServerStore
from tools.chaos_program.pipeline.worker import Setup, Worker
from tools.chaos_program.site import START_S, ChaosError
from tools.lib.dotnet import build_program
from zmqagents import ZmqAgentRuntime, ZmqAgentsError, sidecar

logger = logging.getLogger("chaos")

PROJECT = Path(__file__).with_name("Bank.csproj")
REPLICAS = 2  # of the C# host, and of the sidecar
ACCOUNTS = 20
ENTRANCES: tuple[Entrance, ...] = "job", "job", "call", "event"


class BankConductor(Conductor):
    """Its items are transfers. ``program`` is a build of ``PROJECT``; without one, the run makes its own."""

    def __init__(self, folder: Path, store: ServerStore | FileStore, program: Path | None) -> None:
        super().__init__(folder, store, None)
        self._command = ["dotnet", str(program)] if program else build_program(PROJECT, folder / "build")
        self.hosts: list[asyncio.subprocess.Process] = []

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """See Conductor."""
        try:
            for _ in range(REPLICAS):
                await self.start_host()
            async with self.serving(TYPES, REPLICAS):
                yield
        finally:
            await asyncio.gather(*map(_kill, self.hosts))

    def new_worker(self, setup: Setup) -> Worker:
        """Start a sidecar."""
        return Worker(setup, _serve_as_sidecar)

    async def start_host(self) -> None:
        """Start a C# process, and wait until it is a member."""
        self._started += 1
        name = f"host-{self._started}"
        settings = {"ZMQAGENTS_CLUSTER": self._cluster, "ZMQAGENTS_INSTANCE_ID": name, "DOTNET_EnableDiagnostics": "0"}
        with (self.folder / f"{name}.log").open("w") as log:
            host = await asyncio.create_subprocess_exec(
                *self._command,
                env=os.environ | settings,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                start_new_session=True,  # Ctrl-C reaches the conductor alone
            )
        self.hosts.append(host)
        with suppress(TimeoutError):
            if await asyncio.wait_for(cast("asyncio.StreamReader", host.stdout).readline(), START_S):
                return
        raise ChaosError(f"{name} did not start")

    async def restart_host(self, host: asyncio.subprocess.Process) -> None:
        """Kill a C# process, and then start its successor."""
        if host.returncode is not None:
            raise ChaosError(f"a C# host has ended by itself, with the exit code {host.returncode}")
        self.record("SIGKILL of a C# host", host.pid)
        await _kill(host)
        self.hosts.remove(host)
        await self.start_host()

    async def enter(self, work: Work) -> None:
        """Send the transfer under one id, until it is accepted."""
        while True:
            try:
                return await self._send(_transfer_of(work), work.entrance)
            except (ZmqAgentsError, UndeliverableException, RuntimeError) as error:  # the last: C# has found no sidecar
                logger.info("transfer %d was not accepted: %r", work.number, error)
                await asyncio.sleep(RESEND_S)

    async def _send(self, transfer: Transfer, entrance: Entrance) -> None:
        teller = AgentId(TELLER, transfer.payer)
        name = f"transfer-{transfer.number}"
        if entrance == "job":
            await self.client.submit(transfer, teller, job_id=name)
        elif entrance == "call":
            await self.client.send_message(transfer, teller, message_id=name)
        else:
            await self.client.publish_message(transfer, TopicId("transfers", teller.key), message_id=name, durable=True)

    async def problems_of(self, items: Sequence[Work]) -> list[str]:
        """See Conductor."""
        rows = [row for name in TYPES for row in await self.auditor.rows(f"{name}/", "", MAX_AGENTS)]
        books = {row.key: _bookings_in(row.value) for row in rows if row.value}
        return list(wrong_bookings(books, [_transfer_of(work) for work in items]))

    def summary(self) -> str:
        """See Conductor."""
        return f"{len(self.items):,} transfers"


class BadDay(Mode):
    """Each round stops the store. It also kills a sidecar and freezes a C# host, or else the other way round."""

    conductor: BankConductor
    keys, items_per_s = ACCOUNTS, 5.0

    def create_item(self, number: int) -> Work:
        """See Mode."""
        draw = self.item_random
        return Work(number, str(draw.randrange(self.keys)), draw.choice(ENTRANCES), [draw.uniform(0.1, 0.8)])

    async def cause_faults(self) -> None:
        """See Mode."""
        pairs = (self._kill_sidecar, self._freeze_host), (self._kill_host, self._freeze_sidecar)
        for number in self.rounds():
            faults = [*pairs[number % 2], self._stop_store]
            for fault in self.random.sample(faults, len(faults)):
                await asyncio.sleep(self.random.uniform(0.5, 0.5 + self.max_pause_s))
                await fault()
            await self.conductor.settle()

    async def _kill_sidecar(self) -> None:
        await self.restart(self.random.choice(self.conductor.workers), SIGKILL)

    async def _kill_host(self) -> None:
        await self.conductor.restart_host(self.random.choice(self.conductor.hosts))

    async def _freeze_sidecar(self) -> None:
        await self._freeze("sidecar", cast("int", self.random.choice(self.conductor.workers).pid))

    async def _freeze_host(self) -> None:
        await self._freeze("C# host", self.random.choice(self.conductor.hosts).pid)

    async def _freeze(self, role: str, pid: int) -> None:
        duration_s = self.random.uniform(0.2, 1) * min(MAX_FAULT_S, self.seconds)
        self.conductor.record(f"frozen {role}", f"{pid} for {duration_s:.1f} s")
        os.kill(pid, SIGSTOP)
        try:
            await asyncio.sleep(duration_s)
        finally:
            os.kill(pid, SIGCONT)

    async def _stop_store(self) -> None:
        await self.interrupt_store(self.random.uniform(0.5, 1) * min(MAX_FAULT_S, self.seconds))


def _transfer_of(work: Work) -> Transfer:
    return Transfer(work.number, work.key, str(work.number % ACCOUNTS), work.number + 1, work.takes_s[0])


def _bookings_in(stored: bytes) -> list[Booking]:
    text = json.loads(stored)["json"]  # empty until a handler has succeeded
    return [Booking(**fields) for fields in json.loads(text)["bookings"]] if text else []


async def _kill(host: asyncio.subprocess.Process) -> None:
    with suppress(ProcessLookupError):
        host.kill()
    await host.wait()


async def _serve_as_sidecar(setup: Setup, conductor: Connection) -> None:
    runtime = ZmqAgentRuntime(cluster=setup.cluster, instance_id=setup.log.stem, state=setup.state)
    async with asynccontextmanager(sidecar.setup)(runtime):
        conductor.send("started")
        await runtime.wait_until_stopped()
