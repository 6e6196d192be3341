"""The sides of a burst: workers with one slot each, whose handlers sleep, and callers that send everything at once."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack

from benchmarks.serving import Command

from .base import Address, Server, Side


class BurstWorker(Server):
    """A process that joins for each burst, so that no system remembers the speeds of an earlier one."""

    slowness = 1.0
    """The factor by which this process stretches each task."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"join": self.join, "leave": self.stop}

    async def start(self, address: Address) -> Address:
        """See Side."""
        self.address = address
        self.stack = AsyncExitStack()
        return address

    async def join(self, slowness: float) -> None:
        """Begin to take tasks."""
        BurstWorker.slowness = slowness
        await self.connect()

    async def connect(self) -> None:
        """Start the system's worker, on ``stack``."""
        raise NotImplementedError

    async def stop(self) -> None:
        """See Side."""
        await self.stack.aclose()


class BurstCaller(Side):
    """A process that sends tasks."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"expect": self.expect, "burst": self.burst}

    async def expect(self, workers: int) -> None:
        """Return once tasks can reach that many workers."""

    async def burst(self, durations_s: Sequence[float]) -> list[float]:
        """Send a task for each duration, and return their results, which are these durations."""
        raise NotImplementedError


def work(duration_s: float) -> float:
    """The task of a system that runs it in a thread."""
    time.sleep(duration_s * BurstWorker.slowness)
    return duration_s


async def work_async(duration_s: float) -> float:
    """The task of a system that runs it on the event loop."""
    await asyncio.sleep(duration_s * BurstWorker.slowness)
    return duration_s
