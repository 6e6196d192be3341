"""Runs blocking calls in threads that the application does not share.

The event loop's default executor belongs to the application. AutoGen runs synchronous tools there, so all of its
threads may be busy for minutes, and nothing in this package may wait for it. That rules out ``asyncio.to_thread``,
``loop.getaddrinfo``, and passing a host name to ``open_connection`` or ``start_server``.

A call that may wait for long, as for the network, gets a thread of its own. Work that needs CPU or memory goes to a
bounded pool, so that a burst of photos is decoded a few at a time.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from threading import Thread
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

T = TypeVar("T")

AddressInfo = tuple[socket.AddressFamily, socket.SocketKind, int, str, Any]

# One for each event loop, like the default executor: its threads end with the loop, and a forked child needs new ones.
_pools: WeakKeyDictionary[asyncio.AbstractEventLoop, ThreadPoolExecutor] = WeakKeyDictionary()


async def in_own_pool(function: Callable[..., T], *arguments: Any) -> T:
    """Run a function as ``asyncio.to_thread`` does, but in the package's own pool, which has the default size."""
    loop = asyncio.get_running_loop()
    if loop not in _pools:
        _pools[loop] = ThreadPoolExecutor(thread_name_prefix="zmqagents-work")
    return await loop.run_in_executor(_pools[loop], copy_context().run, function, *arguments)


async def in_daemon_thread(call: Callable[[], T], name: str, discard: Callable[[T], object] = lambda _: None) -> T:
    """Run ``call`` in a new thread, which doesn't keep the process from exiting.

    If the caller is cancelled, ``discard`` gets the result, possibly in that thread.
    """
    outcome: Future[T] = Future()
    outcome.set_running_or_notify_cancel()

    def run() -> None:
        try:
            outcome.set_result(call())
        except Exception as error:  # noqa: BLE001 - raised in the caller
            outcome.set_exception(error)

    Thread(target=run, name=name, daemon=True).start()
    try:
        return await asyncio.wrap_future(outcome)
    except asyncio.CancelledError:
        outcome.add_done_callback(lambda done: done.exception() or discard(done.result()))
        raise


async def resolve_tcp(host: str | None, port: int | None, *, flags: int = 0) -> list[AddressInfo]:
    """Resolve a TCP address without the default executor. Raises OSError or UnicodeError."""
    lookup = partial(socket.getaddrinfo, host, port, type=socket.SOCK_STREAM, flags=flags)
    return list(await in_daemon_thread(lookup, "zmqagents-resolver"))
