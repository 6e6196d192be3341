"""Starts, commands and stops the bench's processes; none is left behind, whatever happens.

A process exits when its standard input closes. That covers every way in which the conductor can end, including SIGKILL.
Each process stops its own children; if it fails to, its whole session is killed.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
import tempfile
from asyncio.subprocess import PIPE, Process
from collections import deque
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

from .baseline import ROOT, extract
from .contenders import OWN_NETWORK
from .wire import MAX_LINE_BYTES, BenchError, Json, line, parse

SHARED_FOLDER = "BENCH_FOLDER"
"""The variable that names a temporary folder for what the processes of a run share, such as built programs."""

# Leaving a cluster takes milliseconds; AutoGen's gRPC host gives its connections a few seconds. On a busy machine,
# removing a database can take longer still.
EXIT_S = 0.5  # for each further process that leaves at the same time: they share the cores
LEAVE_TIMEOUT_S = 30.0

# Imports of forty processes that start together on two cores take half a minute.
ANSWER_TIMEOUT_S = 120.0

# As much of the error output as helps to see why a process ended.
STDERR_LINES = 30


class Worker:
    """One process of the bench."""

    def __init__(self, name: str, process: Process) -> None:
        self.name = name
        self.pid = process.pid
        self._process = process
        self._stderr: deque[str] = deque(maxlen=STDERR_LINES)
        self._answers: asyncio.Queue[Json | None] = asyncio.Queue()
        self._reader = asyncio.create_task(self._read())
        self._turn = asyncio.Lock()

    async def ask(self, command: str, timeout_s: float = ANSWER_TIMEOUT_S, **arguments: Any) -> Any:
        """The response to a command. Raises BenchError if there is none or it is an error."""
        async with self._turn:
            self._write(line({"do": command, **arguments}))
            return await self.answer(command, timeout_s)

    async def ready(self) -> Worker:
        """Return once its imports are done."""
        async with self._turn:
            await self.answer("imports")
        return self

    async def answer(self, command: str, timeout_s: float = ANSWER_TIMEOUT_S) -> Any:
        """Its next output, which is the response to ``command``. Raises BenchError as ``ask`` does."""
        try:
            answer = await asyncio.wait_for(self._answers.get(), timeout_s)
        except TimeoutError:
            raise BenchError(f"{self.name} did not answer {command!r} within {timeout_s:g} s{self._said()}") from None
        if answer is None:
            self._answers.put_nowait(None)
            await asyncio.wait({self._reader}, timeout=1.0)  # its last output and its exit status follow
            raise BenchError(f"{self.name} ended with status {self.status} during {command!r}{self._said()}")
        if "error" in answer:
            raise BenchError(f"{self.name} failed in {command!r}: {answer['error']}{self._said()}")
        return answer.get("value")

    def _write(self, text: bytes) -> None:
        if self._process.stdin is not None and not self._process.stdin.is_closing():
            self._process.stdin.write(text)

    def _said(self) -> str:
        said = "".join(f"\n    {text}" for text in self._stderr)
        return f"; its last output:{said}" if said else ""

    async def end(self, extra_s: float = 0.0) -> None:
        """Ask it to leave, kill it if it doesn't, and return when nothing of its session is left. Idempotent."""
        if self._process.stdin is not None:
            self._process.stdin.close()
        await asyncio.wait({self._reader}, timeout=LEAVE_TIMEOUT_S + extra_s)
        self.kill()
        await self._reader

    def kill(self) -> None:
        """Kill what is left of it and its children: whatever still holds its output."""
        if not self._reader.done():
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(self.pid, signal.SIGKILL)

    @property
    def status(self) -> int | None:
        """Its exit status; None while it runs."""
        return self._process.returncode

    async def _read(self) -> None:
        await asyncio.gather(self._read_answers(), self._read_stderr())
        await self._process.wait()

    async def _read_answers(self) -> None:
        """Read until the process itself has exited: its children don't inherit its standard output."""
        if self._process.stdout is not None:
            async for text in self._process.stdout:
                try:
                    self._answers.put_nowait(parse(text))
                except BenchError as error:
                    self._answers.put_nowait({"error": str(error)})
        self._answers.put_nowait(None)

    async def _read_stderr(self) -> None:
        if self._process.stderr is not None:
            async for text in self._process.stderr:
                self._stderr.append(text.decode(errors="replace").rstrip())


class Workers:
    """Starts processes, and stops those still running when its block ends. Create it with ``running``."""

    def __init__(self) -> None:
        self._workers: list[Worker] = []
        self._shared = tempfile.TemporaryDirectory(prefix="zmqagents-bench-")
        self.left_badly: list[str] = []
        """Those that had to be killed or failed while exiting."""

    def _source_of(self, commit: str) -> Path:
        """The folder with that commit's package, extracted on first use; this tree for "". Raises BenchError."""
        if not commit:
            return ROOT
        folder = Path(self._shared.name, commit)
        if not folder.exists():
            folder.mkdir()
            extract(commit, folder)
        return folder

    async def close(self) -> None:
        """End all processes, and delete the temporary folder."""
        try:
            await self.end(list(self._workers))
        finally:
            self._shared.cleanup()

    async def start(self, name: str, arguments: Sequence[str], commit: str = "", *, isolated: bool = False) -> Worker:
        """Start Python with ``arguments``; its imports may still be running when this returns (``Worker.ready``).

        It gets its own session, so that Ctrl-C reaches only the conductor, which then stops the others in order.
        With ``isolated``, it also gets its own network namespace. With ``commit``, it imports that commit's package.
        """
        environment = {
            key: value for key, value in os.environ.items() if not key.startswith(("ZMQAGENTS_", "COVERAGE_"))
        }
        environment.setdefault("PYTHONHASHSEED", "0")  # a cost may depend on the order of a set
        environment[SHARED_FOLDER] = self._shared.name
        environment["XDG_STATE_HOME"] = self._shared.name  # for the user key
        source = self._source_of(commit)
        paths = [str(source), str(ROOT), environment.get("PYTHONPATH", "")]  # ahead of an installed zmqagents
        environment["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
        launcher = OWN_NETWORK if isolated else ()
        process = await asyncio.create_subprocess_exec(
            *launcher,
            sys.executable,
            *arguments,
            stdin=PIPE,
            stdout=PIPE,
            stderr=PIPE,
            cwd=source,
            env=environment,
            limit=MAX_LINE_BYTES,
            start_new_session=True,
        )
        worker = Worker(name, process)
        self._workers.append(worker)
        return worker

    async def end(self, workers: Sequence[Worker]) -> None:
        """Stop these concurrently."""
        await asyncio.gather(*(worker.end(EXIT_S * (len(workers) - 1)) for worker in workers))
        failed = [worker for worker in workers if worker.status]
        self.left_badly += [f"{worker.name} left with status {worker.status}" for worker in failed]
        self._workers = [worker for worker in self._workers if worker not in workers]

    def kill(self) -> None:
        """Kill all of them."""
        for worker in self._workers:
            worker.kill()


@contextlib.asynccontextmanager
async def running() -> AsyncIterator[Workers]:
    """Workers that have all exited when the block ends, however it ends."""
    workers = Workers()
    try:
        yield workers
    finally:
        await workers.close()
