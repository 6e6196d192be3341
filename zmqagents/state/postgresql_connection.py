"""Connects psycopg on any event loop, and without that loop's default executor.

By itself it resolves host names in that executor, and refuses the default loop of Windows, which can't poll sockets.
"""

from __future__ import annotations

import asyncio
import os
import selectors
from asyncio.proactor_events import BaseProactorEventLoop
from collections.abc import Generator
from contextlib import ExitStack, closing
from functools import partial
from typing import Any, TypeVar, cast

from psycopg import AsyncConnection, OperationalError
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from zmqagents._platform.readiness import SocketWatch
from zmqagents._platform.threads import in_daemon_thread
from zmqagents.state.server import resolve_addresses

T = TypeVar("T")

_RETRY_S = 0.5  # Windows need not report a socket as readable after the store has shut it down for a timeout


async def connect(conninfo: str, **options: Any) -> AsyncConnection[Any]:
    """As ``AsyncConnection.connect``."""
    conninfo = await _with_addresses(conninfo)
    if not isinstance(asyncio.get_running_loop(), BaseProactorEventLoop):
        return await AsyncConnection.connect(conninfo, **options)

    def on_selector_loop() -> AsyncConnection[Any]:
        with closing(asyncio.SelectorEventLoop()) as loop:
            return loop.run_until_complete(_ProactorConnection.connect(conninfo, **options))

    return await in_daemon_thread(on_selector_loop, "zmqagents-postgresql-connect")


async def _with_addresses(conninfo: str) -> str:
    """Add ``hostaddr``, with one attempt for each address. ``host`` stays, for TLS and the password file."""
    given = conninfo_to_dict(conninfo)
    hosts, ports, addresses = (
        str(given.get(name, os.environ.get(f"PG{name.upper()}", ""))).split(",")
        for name in ("host", "port", "hostaddr")
    )
    if any(addresses) or len(ports) not in (1, len(hosts)) or all(map(_is_local_socket, hosts)):
        return conninfo
    attempts: list[tuple[str, str, str]] = []
    failure = ""
    for host, port in zip(hosts, ports if len(ports) > 1 else ports * len(hosts), strict=True):
        try:
            addresses = [""] if _is_local_socket(host) else await resolve_addresses(host)
        except OSError as error:
            failure = f"failed to resolve host {host!r}: {error}"
        else:
            attempts += ((host, port, address) for address in addresses)
    if not attempts:
        raise OperationalError(failure)
    host, port, hostaddr = map(",".join, zip(*attempts, strict=True))
    return make_conninfo(conninfo, host=host, hostaddr=hostaddr, port=port if any(ports) else None)


def _is_local_socket(host: str) -> bool:
    return not host or host.startswith(("/", "@")) or host[1:3] in (":/", ":\\")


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
