"""Dask: an echo of an array by an actor, which the client calls directly."""

from __future__ import annotations

from typing import Any

import numpy as np
from distributed import Client, Worker

from .base import Adapter, Address, Caller, Server
from .dask_bursts import ON_LOOPBACK, DaskScheduler


class Mirror:
    """The actor."""

    async def echo(self, array: Any) -> Any:
        """Return the array."""
        return array


class DaskServer(Server):
    """A worker without a nanny."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._worker = await Worker(address["scheduler"], nthreads=1, **ON_LOOPBACK)
        return address

    async def stop(self) -> None:
        """See Side."""
        await self._worker.close()


class DaskCaller(Caller):
    """The asynchronous client."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._client = await Client(address["scheduler"], asynchronous=True)
        self._mirror = await self._client.submit(Mirror, actor=True)
        return address

    async def stop(self) -> None:
        """See Side."""
        await self._client.close()

    def prepare(self, text: str) -> Any:
        """See Caller."""
        return np.frombuffer(text.encode(), "u1")

    async def call(self, prepared: Any) -> Any:
        """See Caller."""
        return await self._mirror.echo(prepared)

    def text_of(self, answer: Any) -> str:
        """See Caller."""
        return bytes(answer).decode()


ADAPTER = Adapter(DaskCaller, DaskServer, DaskScheduler)
