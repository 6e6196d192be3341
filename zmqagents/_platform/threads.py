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
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from threading import Lock, Thread
from typing import Any, TypeVar

from zmqagents._platform.forking import after_fork

T = TypeVar("T")

AddressInfo = tuple[socket.AddressFamily, socket.SocketKind, int, str, Any]


class _BurstPool(Executor):
    """A thread pool of the default size. Its threads end when it has no work, so that nobody has to close it."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Forget all threads and work, of which a forked child has none."""
        self._lock = Lock()
        self._threads: ThreadPoolExecutor | None = None
        self._unfinished = 0

    def submit(self, function: Callable[..., T], /, *arguments: Any, **keywords: Any) -> Future[T]:
        """Queue a call."""
        with self._lock:
            if self._threads is None:
                self._threads = ThreadPoolExecutor(thread_name_prefix="zmqagents-work")
            future = self._threads.submit(function, *arguments, **keywords)
            self._unfinished += 1
        future.add_done_callback(self._finished)
        return future

    def _finished(self, _: Future[Any]) -> None:
        with self._lock:
            self._unfinished -= 1
            if not self._unfinished and self._threads is not None:
                self._threads.shutdown(wait=False)
                self._threads = None


_pool = _BurstPool()
after_fork(_pool.reset)


async def in_own_pool(function: Callable[..., T], *arguments: Any) -> T:
    """Run a function as ``asyncio.to_thread`` does, but in the package's own pool."""
    return await asyncio.get_running_loop().run_in_executor(_pool, copy_context().run, function, *arguments)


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
