"""Celery: a burst of tasks in Redis. With a prefetch of 1 and late acknowledgement, that is one shared queue."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from celery.contrib.testing.worker import start_worker

from benchmarks.load import CALL_TIMEOUT_S

from .base import Adapter, Address
from .bursts import BurstCaller, BurstWorker, work
from .celery_queue import make_app
from .databases import Database


def _task(address: Address) -> Any:
    return make_app(address, prefetch=1).task(name="work")(work)


class CeleryWorker(BurstWorker):
    """A worker with the solo pool."""

    async def connect(self) -> None:
        """See BurstWorker."""
        self.stack.enter_context(start_worker(_task(self.address).app, pool="solo", perform_ping_check=False))


class CeleryCaller(BurstCaller):
    """The blocking client."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._task = _task(address)
        return address

    async def burst(self, durations_s: Sequence[float]) -> list[float]:
        """See BurstCaller."""
        results = [self._task.delay(duration_s) for duration_s in durations_s]
        return [result.get(CALL_TIMEOUT_S) for result in results]


ADAPTER = Adapter(CeleryCaller, CeleryWorker, Database)
