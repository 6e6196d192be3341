"""Runs blocking calls in threads that the application does not share.

The event loop's default executor belongs to the application. AutoGen runs synchronous tools there, so all of its
threads may be busy for minutes, and nothing in this package may wait for it. That rules out ``asyncio.to_thread``,
``loop.getaddrinfo``, and passing a host name to ``open_connection`` or ``start_server``.

A call that may wait for long, as for the network, gets a thread of its own. Work that needs CPU or memory goes to a
bounded pool, so that a burst of photos is decoded a few at a time.
"""

from __future__ import annotations

import asyncio
import os
import socket
import sys
from collections import deque
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor, Future
from contextvars import copy_context
from functools import partial
from threading import Lock, Thread
from typing import Any

from zmqagents._platform.forking import after_fork
from zmqagents.errors import ConfigError

AddressInfo = tuple[socket.AddressFamily, socket.SocketKind, int, str, Any]

POOL_THREADS = min((os.cpu_count() or 1) + 4, 32)  # as many as the default executor has


def require_native_threads() -> None:
    """Raise ConfigError if threads are greenlets. Ours block in C, which would freeze the whole process."""
    gevent = sys.modules.get("gevent.monkey")
    eventlet = sys.modules.get("eventlet.patcher")
    if gevent is not None and gevent.is_module_patched("threading"):
        library = "gevent"
    elif eventlet is not None and eventlet.is_monkey_patched("thread"):
        library = "eventlet"
    else:
        return
    raise ConfigError(
        f"zmqagents needs native threads, but {library} has monkey-patched threading. Start the runtime in a process"
        f" without {library}; with gunicorn, use gthread or uvicorn workers"
    )


class _BurstPool(Executor):
    """A bounded pool whose threads end when it has no work, so that nobody has to close it.

    Unlike a ``ThreadPoolExecutor``, it still serves a thread that has outlived the main one.
    """

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Forget all threads and work, of which a forked child has none."""
        self._lock = Lock()
        self._queue: deque[tuple[Future[Any], Callable[[], Any]]] = deque()
        self._threads = 0

    def submit[T](self, function: Callable[..., T], /, *arguments: Any, **keywords: Any) -> Future[T]:
        """Queue a call."""
        future: Future[T] = Future()
        with self._lock:
            if self._threads < POOL_THREADS:
                Thread(target=self._work, name="zmqagents-work", daemon=False).start()
                self._threads += 1
            self._queue.append((future, partial(function, *arguments, **keywords)))
        return future

    def _work(self) -> None:
        while True:
            with self._lock:
                if not self._queue:
                    self._threads -= 1
                    return
                future, call = self._queue.popleft()
            _fulfil(future, call)


def _fulfil[T](future: Future[T], call: Callable[[], T]) -> None:
    """Give the future the call's outcome, unless it was cancelled."""
    if not future.set_running_or_notify_cancel():
        return
    try:
        result = call()
    except BaseException as error:  # noqa: BLE001 - it is raised in the caller
        future.set_exception(error)
    else:
        future.set_result(result)


_pool = _BurstPool()
after_fork(_pool.reset)


async def in_own_pool[T](function: Callable[..., T], *arguments: Any) -> T:
    """Run a function as ``asyncio.to_thread`` does, but in the package's own pool."""
    return await asyncio.get_running_loop().run_in_executor(_pool, copy_context().run, function, *arguments)


async def in_daemon_thread[T](call: Callable[[], T], name: str, discard: Callable[[T], object] = lambda _: None) -> T:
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


def start_own_loop(main: Callable[[], Coroutine[Any, Any, None]], name: str) -> asyncio.Future[None]:
    """Run ``main`` on a new event loop, in a thread that doesn't keep the process from exiting."""

    def run() -> None:
        # Not Windows's default loop, on which sockets can't be watched without a further thread.
        with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
            runner.run(main())

    outcome: Future[None] = Future()
    Thread(target=_fulfil, args=(outcome, run), name=name, daemon=True).start()
    return asyncio.wrap_future(outcome)


async def resolve_tcp(host: str | None, port: int | None, *, flags: int = 0) -> list[AddressInfo]:
    """Resolve a TCP address without the default executor. Raises OSError or UnicodeError."""
    lookup = partial(socket.getaddrinfo, host, port, type=socket.SOCK_STREAM, flags=flags)
    return list(await in_daemon_thread(lookup, "zmqagents-resolver"))
