"""A process that hosts all stages of the pipeline until SIGTERM, or until it is killed.

Each is a new interpreter. Forks would start faster, but share one hash seed, and so the order of their sets.
"""

from __future__ import annotations

import asyncio
import importlib
import logging
import multiprocessing
import os
import signal
import sys
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import TypeAlias

from tools.chaos_program.logs import log_with_names
from tools.chaos_program.pipeline.network import Host
from tools.chaos_program.pipeline.stages import register
from tools.chaos_program.sagas import shop
from tools.chaos_program.site import LEAVE_S, START_S, ChaosError
from zmqagents import ZmqAgentRuntime
from zmqagents.errors import StoreError

DRAIN_S = 0.3  # less than many handlers take
_UNSKEWED_NS = time.time_ns


@dataclass(frozen=True, slots=True)
class Setup:
    """What a worker runs, and where."""

    cluster: str
    state: str
    host: Host
    release: int
    log: Path
    runs_sagas: bool = False


Serve: TypeAlias = Callable[[Setup, Connection], Awaitable[None]]
"""Sends anything to the conductor once it serves, and returns after SIGTERM."""


class Worker:
    """The conductor's handle on one. With ``serve``, it runs that instead of the stages."""

    def __init__(self, setup: Setup, serve: Serve | None = None) -> None:
        self.setup, self.name = setup, setup.log.stem
        context = multiprocessing.get_context("spawn")
        self._pipe, theirs = context.Pipe()
        self._process = context.Process(target=_run, args=(serve or _serve, setup, theirs), name=self.name)
        with theirs:
            self._process.start()
        self.pid = self._process.pid

    async def started(self) -> None:
        """Wait until it serves, or has ended. Raises ChaosError."""
        if not await asyncio.to_thread(self._pipe.poll, START_S):
            raise ChaosError(f"{self.name} did not start within {START_S:g} s")

    def block_loop(self, duration_s: float) -> None:
        """Have it block its event loop, as a synchronous call in a handler does."""
        self._pipe.send((time.sleep, duration_s))

    def skew_clock(self, offset_s: float) -> None:
        """Set its wall clock ahead of the machine's, or behind it."""
        self._pipe.send((_skew_clock, offset_s))

    async def end(self, number: signal.Signals) -> None:
        """Send SIGTERM or SIGKILL, and wait. Raises ChaosError if the exit code doesn't match the signal."""
        is_graceful = number is signal.SIGTERM
        (self._process.terminate if is_graceful else self._process.kill)()
        await asyncio.to_thread(self._process.join, LEAVE_S)
        self._pipe.close()
        if self._process.exitcode != (0 if is_graceful else -number):
            raise ChaosError(f"{self.name} has the exit code {self._process.exitcode} after {number.name}")


def log_to(path: Path) -> None:
    """Lines start with the monotonic clock, which no skew affects, so ``sort -m`` merges the logs of a run."""

    def add_time(record: logging.LogRecord) -> bool:
        record.monotonic_s = time.monotonic()
        return True

    handler = logging.FileHandler(path)
    handler.addFilter(add_time)
    log_with_names(handler, f"%(monotonic_s).3f {path.stem} ")
    for name in ("chaos", "zmqagents"):
        logging.getLogger(name).setLevel(logging.INFO)


def _skew_clock(offset_s: float) -> None:
    time.time_ns = lambda: _UNSKEWED_NS() + int(offset_s * 1e9)
    time.time = lambda: time.time_ns() / 1e9


def _run(serve: Serve, setup: Setup, conductor: Connection) -> None:
    async def main() -> None:
        asyncio.get_running_loop().add_reader(conductor, _obey, conductor)
        await serve(setup, conductor)

    os.setsid()  # Ctrl-C reaches the conductor alone
    with setup.log.open("a") as file:
        os.dup2(file.fileno(), sys.stderr.fileno())
    log_to(setup.log)
    with setup.host.entered():
        asyncio.run(main())


def _obey(conductor: Connection) -> None:
    try:
        function, argument = conductor.recv()
    except EOFError, ConnectionError:  # the conductor has ended
        os._exit(1)
    function(argument)


async def _serve(setup: Setup, conductor: Connection) -> None:
    runtime = ZmqAgentRuntime(
        cluster=setup.cluster,
        instance_id=setup.log.stem,
        state=setup.state,
        drain_timeout_s=DRAIN_S,
        **setup.host.settings,
    )
    await register(runtime, importlib.import_module(f"{__package__}.release_{setup.release}").Stage)
    if setup.runs_sagas:
        await shop.register(runtime, setup.log.parent, setup.log.stem)
    while True:
        try:
            await runtime.start()
            break
        except StoreError:  # as a supervisor would
            await asyncio.sleep(1)
    stopped = asyncio.create_task(runtime.wait_until_stopped())
    await asyncio.sleep(0)  # SIGTERM is handled from here on
    conductor.send("started")
    await stopped
