"""Dask: a burst of tasks for workers with one thread each. The option ``settings`` configures the scheduler."""

from __future__ import annotations

from collections.abc import Sequence

import dask
from distributed import Client, Scheduler, Worker

from .base import LOCALHOST, Adapter, Address, Side
from .bursts import BurstCaller, BurstWorker, work

# Each server also opens an HTTP port, which would otherwise be on every interface.
ON_LOOPBACK = {"host": LOCALHOST, "port": 0, "dashboard": False, "dashboard_address": f"{LOCALHOST}:0"}


class DaskScheduler(Side):
    """The scheduler."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        dask.config.set(self.options.get("settings", {}))
        self._scheduler = await Scheduler(**ON_LOOPBACK)
        return {**address, "scheduler": self._scheduler.address}

    async def stop(self) -> None:
        """See Side."""
        await self._scheduler.close()


class DaskWorker(BurstWorker):
    """A worker without a nanny."""

    async def connect(self) -> None:
        """See BurstWorker."""
        await self.stack.enter_async_context(Worker(self.address["scheduler"], nthreads=1, **ON_LOOPBACK))


class DaskCaller(BurstCaller):
    """The asynchronous client."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._client = await Client(address["scheduler"], asynchronous=True)
        return address

    async def stop(self) -> None:
        """See Side."""
        await self._client.close()

    async def burst(self, durations_s: Sequence[float]) -> list[float]:
        """See BurstCaller."""
        return list(await self._client.gather(self._client.map(work, durations_s, pure=False)))


ADAPTER = Adapter(DaskCaller, DaskWorker, DaskScheduler)
