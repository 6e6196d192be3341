"""Connects psycopg on any event loop. By itself it refuses the default loop of Windows, which can't poll sockets."""

from __future__ import annotations

import asyncio
import selectors
from asyncio.proactor_events import BaseProactorEventLoop
from collections.abc import Generator
from contextlib import ExitStack, closing
from functools import partial
from typing import Any, TypeVar, cast

from psycopg import AsyncConnection

from zmqagents._platform.readiness import SocketWatch
from zmqagents._platform.threads import in_daemon_thread

T = TypeVar("T")

_RETRY_S = 0.5  # Windows need not report a socket as readable after the store has shut it down for a timeout


async def connect(conninfo: str, **options: Any) -> AsyncConnection[Any]:
    """As ``AsyncConnection.connect``."""
    if not isinstance(asyncio.get_running_loop(), BaseProactorEventLoop):
        return await AsyncConnection.connect(conninfo, **options)

    def on_selector_loop() -> AsyncConnection[Any]:
        with closing(asyncio.SelectorEventLoop()) as loop:
            return loop.run_until_complete(_ProactorConnection.connect(conninfo, **options))

    return await in_daemon_thread(on_selector_loop, "zmqagents-postgresql-connect")


class _ProactorConnection(AsyncConnection[Any]):
    async def wait(self, gen: Generator[Any, Any, T], *_: Any, **__: Any) -> T:
        """Run one of psycopg's operations, which yields the selector events that it needs."""
        try:
            events = next(gen)
            while True:
                events = gen.send(await self._ready(events))
        except StopIteration as end:
            return cast("T", end.value)
        except asyncio.CancelledError:
            await self.close()  # the server is in the middle of a request
            raise

    async def _ready(self, events: int) -> int:
        loop = asyncio.get_running_loop()
        ready: asyncio.Queue[int] = asyncio.Queue()
        with ExitStack() as watches:
            for event, writable in (selectors.EVENT_READ, False), (selectors.EVENT_WRITE, True):
                if events & event:
                    watch = SocketWatch(loop, self.fileno(), partial(ready.put_nowait, event), writable=writable)
                    watches.callback(watch.cancel)
            watches.callback(loop.call_later(_RETRY_S, ready.put_nowait, events).cancel)
            return await ready.get()
