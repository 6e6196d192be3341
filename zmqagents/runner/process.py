"""One worker process, as the runner sees it."""

from __future__ import annotations

import asyncio
import os
import secrets
import subprocess
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from time import monotonic

import msgspec

from zmqagents._logging import Log
from zmqagents._platform.children import OWN_GROUP, describe_exit, is_group_alive, is_sigkill, kill_group
from zmqagents._platform.memory import memory_bytes
from zmqagents._platform.threads import in_daemon_thread
from zmqagents._tasks import create_task
from zmqagents.runner.control import (
    HEARTBEAT_S,
    MAX_LINE_BYTES,
    START,
    STOP,
    VARIABLE,
    Footprint,
    Launch,
    Report,
    encode,
)

logger = Log("zmqagents.runner")

UNRESPONSIVE_S = 10.0  # without a heartbeat; a shorter stall is usually an import or a large computation
_CHILDREN_S = 5.0  # for killed children to free their memory; bounded, since nobody may reap them
_CHILDREN_POLL_S = 0.02


@dataclass(frozen=True, slots=True)
class Timeouts:
    """How long a worker may take."""

    start_s: float
    drain_s: float
    stall_s: float | None
    """How long the worker's event loop may be blocked, or None for no limit."""


class WorkerProcess:
    """Starts a worker, and calls ``changed`` whenever it reports and when it has exited."""

    def __init__(self, slot: int, launch: Launch, python: str, timeouts: Timeouts, changed: Callable[[], None]) -> None:
        self.slot = slot
        self.instance_id: str = launch.settings["instance_id"]
        self.report = Report()
        self.footprint = Footprint()
        self.joined_s: float | None = None
        self.lender_waits = 0
        """How often it has reported that its start waits for a lender."""
        self.status: int | None = None
        """The exit status."""
        self._launch = launch
        self._python = python
        self._timeouts = timeouts
        self._changed = changed
        self._token = secrets.token_hex(16)
        self._process: subprocess.Popen[bytes] | None = None
        self._writer: asyncio.StreamWriter | None = None
        self._reading: asyncio.Task[None] | None = None
        self._last_report_s = monotonic()
        self._missed_heartbeats = 0
        """The number of checks since the last report. A timer would blame the worker if the runner was suspended."""
        self._stopping_s: float | None = None
        self._killed = False
        self._memory_bytes = 0
        """The worker's last known resident size, or 0."""
        self._is_released = False
        self._task = create_task(self._run())

    def __str__(self) -> str:
        return f"worker {self.slot + 1} (pid {self.pid})"

    @property
    def pid(self) -> int | None:
        """The process id, or None until the process exists."""
        return None if self._process is None else self._process.pid

    @property
    def has_exited(self) -> bool:
        """Whether the process has exited, so that its ports and its id are free."""
        return self.status is not None

    @property
    def state(self) -> str:
        """The worker's state: ``starting``, ``ready``, ``unready``, ``unresponsive`` or ``stopping``."""
        if self._stopping_s is not None or self.has_exited:
            return "stopping"
        if self.joined_s is None:
            return "starting"
        if monotonic() - self._last_report_s > UNRESPONSIVE_S:
            return "unresponsive"
        return "unready" if self.report.problems else "ready"

    @property
    def outcome(self) -> str:
        """A description of the exit. The kernel sends SIGKILL when a container or the machine runs out of memory."""
        status = self.status or 0
        if self._killed or not is_sigkill(status):
            return describe_exit(status)
        size = f" (it last used {self._memory_bytes >> 20:,} MiB)" if self._memory_bytes else ""
        return (
            f"{describe_exit(status)}. Unless you did that, it probably ran out of memory{size}: raise its memory"
            " limit, or lower its concurrency or max_idle_bytes"
        )

    def release(self) -> None:
        """Let a worker with ``Launch.preload`` import the application."""
        self._is_released = True
        if self._writer is not None:
            self._writer.write(START)

    def stop(self) -> None:
        """Ask the worker to drain. One that is still starting has no work to finish, and is killed."""
        if self._stopping_s is not None or self.has_exited:
            return
        self._stopping_s = monotonic()
        if self._writer is None or self.joined_s is None:
            self.kill()
        else:
            self._writer.write(STOP)

    def kill(self) -> None:
        """Kill the worker at once."""
        self._killed = True
        if self._process is not None:
            self._process.kill()

    async def wait(self) -> None:
        """Wait until the worker has exited."""
        await asyncio.shield(self._task)

    async def wait_for_children(self) -> None:
        """Wait until the children of a worker that has exited are gone too. They were killed, which takes a while."""
        until_s = monotonic() + _CHILDREN_S
        while self.pid is not None and is_group_alive(self.pid) and monotonic() < until_s:  # noqa: ASYNC110 - no event
            await asyncio.sleep(_CHILDREN_POLL_S)

    async def _run(self) -> None:
        try:
            with ExitStack() as stack:
                server = await asyncio.start_server(self._connected, "127.0.0.1", 0, limit=MAX_LINE_BYTES)
                stack.callback(server.close)
                process = self._process = stack.enter_context(self._spawn(server.sockets[0].getsockname()[1]))
                stack.callback(kill_group, process.pid)
                stack.callback(process.kill)
                if self._killed:
                    process.kill()
                status = await self._watch(process)
        except OSError as error:
            self.report, status = Report(error=f"could not create a process: {error}"), 1
        if self._reading is not None:
            await asyncio.wait([self._reading], timeout=HEARTBEAT_S)  # its last report may hold an error
        self.status = status
        self._changed()

    def _spawn(self, port: int) -> subprocess.Popen[bytes]:
        environment = {"PYTHONUNBUFFERED": "1", **os.environ, VARIABLE: f"{port}:{self._token}"}
        command = [self._python, "-m", "zmqagents.runner.bootstrap"]
        return subprocess.Popen(command, stdin=subprocess.PIPE, env=environment, **OWN_GROUP)  # noqa: S603

    async def _watch(self, process: subprocess.Popen[bytes]) -> int:
        """Wait for the worker's exit status, killing it only if it is unresponsive.

        A responsive runtime bounds its own drain, and may need longer to hand over many agents.
        """
        exited = create_task(in_daemon_thread(process.wait, "zmqagents-worker-exit"))
        while not exited.done():
            self._measure_memory()  # also without reports: it may fill its memory while starting, or in a blocking call
            if not self._killed and (reason := self._reason_to_kill()):
                logger.warning("worker-killed", "%s %s; killing it", self, reason)
                self.kill()
            await asyncio.wait([exited], timeout=HEARTBEAT_S)
            self._missed_heartbeats += 1
        return exited.result()

    def _measure_memory(self) -> None:
        if self._process is not None and self._process.returncode is None:
            self._memory_bytes = memory_bytes(self._process.pid) or self._memory_bytes

    def _reason_to_kill(self) -> str | None:
        drain_s, stall_s = self._timeouts.drain_s, self._timeouts.stall_s
        if self._stopping_s is not None:  # heartbeats end before the clean-up, so only the drain time applies
            is_stuck = monotonic() - self._stopping_s > drain_s and monotonic() - self._last_report_s > UNRESPONSIVE_S
            return f"is unresponsive after the drain time of {drain_s:g} s" if is_stuck else None
        blocked_s = (self._missed_heartbeats - 2) * HEARTBEAT_S  # at least: checks and heartbeats aren't in phase
        if stall_s and self.joined_s is not None and blocked_s >= stall_s:
            return f"has had its event loop blocked for {stall_s:g} s (--stall-timeout)"
        return None

    async def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, ValueError, msgspec.DecodeError):
            token = await asyncio.wait_for(reader.readline(), UNRESPONSIVE_S)
            if self._writer is not None or not secrets.compare_digest(token.strip(), self._token.encode()):
                return
            self._writer, self._reading = writer, asyncio.current_task()
            writer.write(encode(self._launch))
            if self._is_released:
                writer.write(START)
            async for line in reader:
                self._receive(msgspec.json.decode(line, type=Report))

    def _receive(self, report: Report) -> None:
        if report.footprint is not None:
            self.footprint.add(report.footprint)
            return
        self._measure_memory()
        previous, self.report, self._last_report_s = self.report, report, monotonic()
        self._missed_heartbeats = 0
        self.lender_waits += report.awaits_lender
        if report.phase == "stopping" and self._stopping_s is None:
            self._stopping_s = self._last_report_s
        if report.phase == "running" and report != previous:
            self.joined_s = self.joined_s or self._last_report_s
            if report.problems:
                logger.warning("worker-not-ready", "%s is not ready: %s", self, "; ".join(report.problems))
            else:
                logger.info("worker-ready", "%s is ready as %s", self, self.instance_id)
        self._changed()
