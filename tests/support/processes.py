"""Python programs that a test starts as separate processes, and that exit however the test ends.

A program is a module of ``tests.integration.programs``. It reports in JSON lines on its standard output, reads commands
the same way from its standard input, and exits when that is closed, so nothing outlives even a killed pytest.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any, TypeAlias

from tests.support import timeouts

ROOT = Path(__file__).resolve().parents[2]

# Longer than a program's own timeout, so that it can report what it was waiting for.
DEADLINE_S = 1.5 * timeouts.DEADLINE_S

Report: TypeAlias = dict[str, Any]


class _Forked(str):
    __slots__ = ()


FORKED = _Forked(sys.executable)
"""This interpreter, for a program that need not start afresh; see ``forks.py``."""


def _has_live_threads(pid: int) -> bool:
    """Whether a thread of the process has neither stopped nor ended."""
    try:
        threads = list(Path(f"/proc/{pid}/task").iterdir())
    except FileNotFoundError, ProcessLookupError:  # the process has ended
        return False
    for thread in threads:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # the thread has just ended
            if (thread / "stat").read_text().rpartition(") ")[2][0] not in "TtZX":
                return True
    return False


class Program:
    """One process and what it has reported."""

    def __init__(self, name: str, process: asyncio.subprocess.Process) -> None:
        self.name = name
        self.pid = process.pid
        self._process = process
        self._reports: list[Report] = []
        self._stderr: deque[str] = deque(maxlen=100)
        self._changed = asyncio.Event()
        self._reader = asyncio.create_task(self._read())

    async def report(self, what: str, deadline_s: float = DEADLINE_S) -> Report:
        """The oldest unread report of that kind. AssertionError if none arrives."""
        return (await self.all_reports(what, 1, deadline_s))[0]

    async def all_reports(self, what: str, count: int, deadline_s: float = DEADLINE_S) -> list[Report]:
        """The ``count`` oldest unread reports of that kind. AssertionError if fewer arrive."""

        async def collected() -> list[Report]:
            while True:
                found = [report for report in self._reports if report["what"] == what][:count]
                if len(found) == count:
                    self._reports = [report for report in self._reports if report not in found]
                    return found
                if self._reader.done():
                    raise AssertionError(f"{self} ended before it reported {what!r}{self._so_far()}")
                self._changed.clear()
                await self._changed.wait()

        try:
            return await asyncio.wait_for(collected(), deadline_s)
        except TimeoutError:
            raise AssertionError(f"{self} did not report {what!r} within {deadline_s:g} s{self._so_far()}") from None

    async def tell(self, command: str, **arguments: Any) -> None:
        """Send a command."""
        stdin = self._process.stdin
        assert stdin is not None
        stdin.write(json.dumps({"do": command, **arguments}).encode() + b"\n")
        try:
            await stdin.drain()
        except ConnectionError as error:
            raise type(error)(f"{self} has ended{self._so_far()}") from error

    async def ask(self, command: str, **arguments: Any) -> Any:
        """Send a command, and return the ``value`` of the report that has its name."""
        await self.tell(command, **arguments)
        return (await self.report(command))["value"]

    def signal(self, number: signal.Signals) -> None:
        """Send a signal. After SIGSTOP, on Linux, return only when the whole process has stopped."""
        self._process.send_signal(number)
        if sys.platform == "linux" and number == signal.SIGSTOP:
            # One thread gets the signal. Until that one is scheduled, the others go on, and can still answer a call.
            until_s = time.monotonic() + DEADLINE_S
            while _has_live_threads(self.pid):
                assert time.monotonic() < until_s, f"{self} does not stop"
                time.sleep(0.001)

    def kill(self) -> None:
        """SIGKILL, if it still runs."""
        with contextlib.suppress(ProcessLookupError):
            self._process.kill()

    async def exit_code(self, deadline_s: float = DEADLINE_S) -> int:
        """Its exit status. AssertionError if it keeps running."""
        await asyncio.wait([self._reader], timeout=deadline_s)
        assert self._reader.done(), f"{self} still runs after {deadline_s:g} s{self._so_far()}"
        self._reader.result()
        return await self._process.wait()

    async def stop(self) -> None:
        """SIGTERM, after which it has to end with 0."""
        self.signal(signal.SIGTERM)
        code = await self.exit_code()
        assert code == 0, f"{self} ended with {code}{self._so_far()}"

    async def log(self, text: str, deadline_s: float = DEADLINE_S) -> None:
        """Return once that text appears on its standard error. AssertionError if it doesn't."""
        loop = asyncio.get_running_loop()
        until = loop.time() + deadline_s
        while text not in self.stderr:
            assert loop.time() < until, f"{self} did not write {text!r}{self._so_far()}"
            await asyncio.sleep(0.005)

    @property
    def stderr(self) -> str:
        """The tail of its standard error."""
        return "".join(self._stderr)

    def __str__(self) -> str:
        return f"program {self.name} ({self.pid})"

    def _so_far(self) -> str:
        return f"\nreports: {self._reports}\nstderr:\n{self.stderr}"

    async def end(self) -> None:
        """Kill it if it runs, and wait until nothing of it is left."""
        self.kill()
        await self._reader
        await self._process.wait()
        if self._process.stdin is not None:
            self._process.stdin.close()

    async def _read(self) -> None:
        await asyncio.gather(self._read_reports(), self._read_stderr())
        await self._process.wait()
        self._changed.set()

    async def _read_reports(self) -> None:
        assert self._process.stdout is not None
        async for line in self._process.stdout:
            self._reports.append(json.loads(line))
            self._changed.set()

    async def _read_stderr(self) -> None:
        assert self._process.stderr is not None
        async for line in self._process.stderr:
            self._stderr.append(line.decode(errors="replace"))


Launch: TypeAlias = Callable[..., Awaitable[Program]]
"""Starts ``tests.integration.programs.NAME`` with a JSON object of settings, given as keywords.

``prefix`` is a command, such as ``ip netns exec``, that runs the program in its own place. ``source`` is the folder of
another version of the project, whose package and program are used.
"""


@contextlib.asynccontextmanager
async def programs() -> AsyncIterator[Launch]:
    """A ``Launch``, whose programs have all ended when the block is left."""
    started: list[Program] = []

    async def launch(name: str, /, *, prefix: Sequence[str] = (), source: Path = ROOT, **settings: Any) -> Program:
        process = await asyncio.create_subprocess_exec(
            *prefix,
            FORKED,
            "-m",
            f"tests.integration.programs.{name}",
            json.dumps(settings),
            cwd=source,
            env={key: value for key, value in os.environ.items() if not key.startswith(("ZMQAGENTS_", "COVERAGE_"))},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            limit=1 << 22,
        )
        started.append(Program(name, process))
        return started[-1]

    try:
        yield launch
    finally:
        await asyncio.gather(*(program.end() for program in started))
