"""Logs the calls of a pattern's models and tools, and loses the attempt between two of them.

The attempt is not lost from within a call, where a framework could catch something. Once ``lose_after`` calls have
begun, each further call blocks before it is logged, and so does the end of the turn. When nothing else runs any more,
all that could be recorded has been, and the attempt is lost from outside.
"""

import asyncio
import contextlib
import json
import threading
from concurrent.futures import Future
from pathlib import Path
from typing import NamedTuple

from zmqagents.conversations.messages import to_json


class Call(NamedTuple):
    kind: str
    name: str
    input: str
    """The prompt or the arguments, as JSON."""


class Probe:
    """One run of a pattern. Each method returns how often the same call, with the same input, was logged before.

    A call counts as finished once it is logged. So a tool that runs a subagent logs afterwards, or not at all. Prompts
    and arguments must not contain random ids or times. ``file`` keeps the log for the process after a killed one.
    """

    def __init__(self, lose_after=None, file=None):
        self.calls = []
        self.lose = None
        """Set by the harness at the start of each attempt."""
        self.was_lost = False
        self._lose_after = lose_after
        self._file = file
        self._loop = asyncio.get_running_loop()
        self._lock = threading.Lock()
        self._loss = None
        self._blocked = []
        if file is not None and file.exists():
            self.calls = [Call(*json.loads(line)) for line in file.read_text().splitlines()]

    async def model(self, prompt, name="model"):
        return await self._log(Call("model", name, _text_of(prompt)))

    async def tool(self, name, /, **arguments):
        return await self._log(Call("tool", name, _text_of(arguments)))

    def model_sync(self, prompt, name="model"):
        """Only in a thread other than the event loop's."""
        return self._log_in_thread(Call("model", name, _text_of(prompt)))

    def tool_sync(self, name, /, **arguments):
        """Only in a thread other than the event loop's."""
        return self._log_in_thread(Call("tool", name, _text_of(arguments)))

    async def pause_if_due(self):
        await self._log(None)

    def begin_attempt(self, lose):
        self.lose = lose
        if self.was_lost:
            self._lose_after = None

    async def _log(self, call):
        return await asyncio.wrap_future(self._admit(call))

    def _log_in_thread(self, call):
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            return self._admit(call).result()
        raise AssertionError("a synchronous call of the probe would block the event loop")

    def _admit(self, call):
        future = Future()
        with self._lock:
            if self._lose_after is None or len(self.calls) < self._lose_after:
                future.set_result(self.calls.count(call))
                self._append(call)
            elif self.was_lost:
                future.cancel()
            else:
                self._blocked.append(future)
                self._loss = self._loss or asyncio.run_coroutine_threadsafe(self._lose_when_idle(), self._loop)
        return future

    def _append(self, call):
        if call is not None:
            self.calls.append(call)
            if self._file is not None:
                with self._file.open("a") as file:
                    file.write(json.dumps(call) + "\n")

    async def _lose_when_idle(self):
        await until_idle()
        with self._lock:
            self.was_lost = True
        self.lose()
        for future in self._blocked:
            future.cancel()


async def until_idle():
    """Wait until neither the event loop nor another thread has anything to do."""
    loop = asyncio.get_running_loop()
    idle_rounds = 0
    while idle_rounds < 3:
        await asyncio.sleep(0.001)
        idle_rounds = 0 if _has_busy_threads() or loop._ready else idle_rounds + 1


def _text_of(value):
    return json.dumps(to_json(value), sort_keys=True)


def _has_busy_threads():
    """Whether another thread runs, is ready to, or waits for the disk. Only Linux says so."""
    for thread in threading.enumerate():
        with contextlib.suppress(OSError):
            state = Path(f"/proc/self/task/{thread.native_id}/stat").read_text().rpartition(") ")[2][0]
            if state in "RD" and thread is not threading.current_thread():
                return True
    return False
