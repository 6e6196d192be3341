"""The interface between a peer's module and the bench: its sides, each of which runs in its own process.

A side is created before any measurement starts, so that its imports are never timed. It executes commands by name, one
at a time; ``Caller`` and ``Server`` define those that every peer has.
"""

from __future__ import annotations

import cProfile
import socket
import time
from collections.abc import Mapping
from typing import Any, NamedTuple, TypeAlias

from benchmarks import load
from benchmarks.sampling import Sampler
from benchmarks.serving import Command
from benchmarks.wire import BenchError, Json

Address: TypeAlias = dict[str, Any]
"""What one side needs to reach the other, as JSON."""

LOCALHOST = "127.0.0.1"


class Side:
    """One process of a contender; ``options`` are the contender's own."""

    def __init__(self, options: Mapping[str, Any], index: int = 0) -> None:
        """``index`` is that of the server among the contender's servers: only the first answers calls."""
        self.options = options
        self.index = index

    @property
    def has_our_runtime(self) -> bool:
        """Whether it has started a runtime of zmqagents. It compares names, so that no rival imports that class."""
        return any(type(value).__name__ == "ZmqAgentRuntime" for value in vars(self).values())

    def commands(self) -> dict[str, Command]:
        """The commands that the conductor can send."""
        return {
            "start": self.start,
            "cpu_s": self.cpu_s,
            "begin_counting": self.begin_counting,
            "end_counting": self.end_counting,
        }

    async def cpu_s(self) -> float:
        """What this process has used so far, with all its threads."""
        return time.process_time()

    async def begin_counting(self) -> None:
        """Count the function calls of this thread from now on."""
        self._profile = cProfile.Profile()
        self._profile.enable()

    async def end_counting(self) -> int:
        """The number of function calls since ``begin_counting``."""
        self._profile.disable()
        return sum(function.callcount for function in self._profile.getstats())

    async def start(self, address: Address) -> Address:
        """Start, and return ``address`` extended with what the next sides need."""
        raise NotImplementedError

    async def stop(self) -> None:
        """Undo ``start``. Called once, and only after ``start``; a side that never started needs no cleanup."""


class Caller(Side):
    """The side that makes calls and publishes events."""

    def __init__(self, options: Mapping[str, Any], index: int = 0) -> None:
        super().__init__(options, index)
        self._sampler = Sampler()

    def commands(self) -> dict[str, Command]:
        """See Side."""
        own: dict[str, Command] = {
            "call_once": self.call_once,
            "concurrent": self.concurrent,
            "sequential": self.sequential,
            "publish": self.publish_events,
            "expect": self.expect,
        }
        return super().commands() | own | self._sampler.commands()

    def prepare(self, text: str) -> Any:
        """The message that carries ``text``, created once; encoding it, if the peer does, is part of each call."""
        return text

    async def call(self, prepared: Any) -> Any:
        """Make one echo call."""
        raise NotImplementedError

    def text_of(self, answer: Any) -> str:
        """The text of a response."""
        return str(answer)

    async def publish(self, message_id: str) -> None:
        """One event of the usual size to every server."""
        raise NotImplementedError

    async def expect(self, address: Address, servers: int) -> None:
        """Return once events reach that many servers, some of which have been started after this one."""

    async def call_once(self, size: int) -> None:
        """Make one call and check its response. Raises BenchError if the text differs."""
        text = load.payload(size)
        answer = self.text_of(await self.call(self.prepare(text)))
        if answer != text:
            raise BenchError(f"the echo of {text:.80} is {answer:.80}")

    async def concurrent(self, size: int, in_flight: int, seconds: float) -> Json:
        """See load.concurrent."""
        await self.call_once(size)
        return await load.concurrent(self.call, self.prepare(load.payload(size)), in_flight, seconds)

    async def sequential(self, size: int, seconds: float) -> Json:
        """See load.sequential."""
        await self.call_once(size)
        return await load.sequential(self.call, self.prepare(load.payload(size)), seconds)

    async def publish_events(self, first: int, count: int, in_flight: int) -> Json:
        """See load.publish."""
        return await load.publish(self.publish, first, count, in_flight)


class Server(Side):
    """The side that answers calls and receives events."""

    def __init__(self, options: Mapping[str, Any], index: int = 0) -> None:
        super().__init__(options, index)
        self.inbox = load.Inbox()
        self._sampler = Sampler()

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"received": self.inbox.received} | self._sampler.commands()


class Adapter(NamedTuple):
    """A peer's sides; ``host`` is a broker's or a database's, and ``gateway`` a web server's."""

    caller: type[Side]
    server: type[Server] | None = None
    host: type[Side] | None = None
    gateway: type[Side] | None = None


def free_port() -> int:
    """A TCP port that is free now; for peers that can't report which one they bound."""
    with socket.socket() as probe:
        probe.bind((LOCALHOST, 0))
        port: int = probe.getsockname()[1]
        return port
