"""Celery: tasks and results in Redis, acknowledged after they have run; one worker process with the solo pool."""

from __future__ import annotations

import time
from collections import deque
from contextlib import ExitStack
from typing import Any

from celery import Celery
from celery.contrib.testing.worker import start_worker

from benchmarks.load import CALL_TIMEOUT_S, payload
from benchmarks.wire import Json

from .base import Adapter, Address, Caller, Server
from .databases import Database


def _echo(text: str) -> str:
    return text


def _task(address: Address) -> Any:
    url = address["store"].replace("unix://", "redis+socket://")
    app = Celery("bench", broker=url, backend=url)
    app.conf.update(task_acks_late=True, worker_prefetch_multiplier=128, broker_connection_retry_on_startup=True)
    return app.task(name="echo")(_echo)


class CeleryServer(Server):
    """The worker."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._stack = ExitStack()
        self._stack.enter_context(start_worker(_task(address).app, pool="solo", perform_ping_check=False))
        return address

    async def stop(self) -> None:
        """See Side."""
        self._stack.close()


class CeleryCaller(Caller):
    """Celery's client blocks, so one thread keeps a window of tasks in flight."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._task = _task(address)
        return address

    async def call(self, prepared: str) -> Any:
        """See Caller."""
        return self._task.delay(prepared).get(CALL_TIMEOUT_S)

    async def concurrent(self, size: int, in_flight: int, seconds: float) -> Json:
        """See Caller."""
        await self.call_once(size)
        text, begun_s, calls = payload(size), time.perf_counter(), 0
        window = deque(self._task.delay(text) for _ in range(in_flight))
        while window:
            window.popleft().get(CALL_TIMEOUT_S)
            calls += 1
            if time.perf_counter() < begun_s + seconds:
                window.append(self._task.delay(text))
        return {"calls": calls, "seconds": time.perf_counter() - begun_s}


ADAPTER = Adapter(CeleryCaller, CeleryServer, Database)
