"""A process that hosts all stages of the pipeline until SIGTERM, or until it is killed.

A run starts many, so they are forked from a server process that has done the imports.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import signal
import sys
from multiprocessing.connection import Connection
from pathlib import Path

from tools.chaos_program.site import LEAVE_S, START_S, ChaosError
from tools.chaos_program.stages import register
from zmqagents import ZmqAgentRuntime

DRAIN_S = 0.3  # less than many handlers take
PRELOADED = [__name__, "zmqagents.discovery.mdns", "zmqagents.state.redis", "zmqagents.state.postgresql"]


class Worker:
    """The conductor's handle on one. It writes its standard error to ``log``."""

    def __init__(self, cluster: str, state: str, log: Path) -> None:
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload(PRELOADED)
        self._pipe, theirs = context.Pipe()
        self._process = context.Process(target=_run, args=(cluster, state, log, theirs), name=log.stem)
        with theirs:
            self._process.start()

    async def started(self) -> None:
        """Wait until it serves, or has ended. Raises ChaosError."""
        if not await asyncio.to_thread(self._pipe.poll, START_S):
            raise ChaosError(f"{self._process.name} did not start within {START_S:g} s")

    async def end(self, number: signal.Signals) -> None:
        """Send SIGTERM or SIGKILL. Raises ChaosError unless it ends as that should make it."""
        is_graceful = number is signal.SIGTERM
        (self._process.terminate if is_graceful else self._process.kill)()
        await asyncio.to_thread(self._process.join, LEAVE_S)
        self._pipe.close()
        if self._process.exitcode != (0 if is_graceful else -number):
            raise ChaosError(f"{self._process.name} has the exit code {self._process.exitcode} after {number.name}")


def _run(cluster: str, state: str, log: Path, conductor: Connection) -> None:
    os.setsid()  # Ctrl-C comes to the conductor alone
    with log.open("w") as file:
        os.dup2(file.fileno(), sys.stderr.fileno())
    asyncio.run(_serve(cluster, state, conductor))


async def _serve(cluster: str, state: str, conductor: Connection) -> None:
    asyncio.get_running_loop().add_reader(conductor, os._exit, 1)  # the conductor has ended
    runtime = ZmqAgentRuntime(cluster=cluster, state=state, drain_timeout_s=DRAIN_S)
    await register(runtime)
    await runtime.start()
    stopped = asyncio.create_task(runtime.wait_until_stopped())
    await asyncio.sleep(0)  # SIGTERM is waited for from here on
    conductor.send("started")
    await stopped
