"""A runtime and the thread that runs its event loop."""

from __future__ import annotations

import asyncio
import atexit
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Generator
from concurrent.futures import CancelledError, Future
from contextlib import closing, suppress
from functools import partial
from multiprocessing.util import Finalize
from queue import Empty, SimpleQueue
from typing import Any

from zmqagents._logging import Log
from zmqagents._platform.threads import require_native_threads
from zmqagents._tasks import Exit, cancel_and_wait, catch_exit, result_or_exit
from zmqagents.errors import ForkedProcessError, RuntimeNotStartedError
from zmqagents.runtime.api.client import ZmqAgentRuntime, internals_of, this_process

CLOSED = "the BlockingClient is closed"
READ_AHEAD = 16  # a switch between the threads costs as much as several small items
_WAKE_S = 0.2  # on Windows, Ctrl-C doesn't interrupt the wait for a lock
_END_OF_BATCH = object()

_running: set[RuntimeThread] = set()
"""The running threads, retained so that their finalizers in a forked child can't change the parent's epoll set."""


class RuntimeThread:
    """Starts the runtime, and stops it at ``close`` or when the process exits. Any thread may call its methods."""

    def __init__(self, runtime: ZmqAgentRuntime) -> None:
        require_native_threads()
        self.runtime = runtime
        self._process_id = this_process.id
        self._lock = threading.RLock()  # the garbage collector and signal handlers may close it at any point
        self._closing = False
        self._log = Log()
        self._stop = asyncio.Event()
        self._started: Future[None] = Future()
        self._loop = asyncio.SelectorEventLoop()  # Windows' default loop would take over the signal wake-up descriptor
        self._thread = threading.Thread(target=self._run_loop, name="zmqagents-client", daemon=True)
        _running.add(self)
        self._thread.start()

    @property
    def has_failed(self) -> bool:
        """Whether the runtime could not be started."""
        return self._started.done() and self._started.exception() is not None

    def run[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Await ``work()`` with the caller's context variables. Interrupting the caller cancels it."""
        future = self._start(work)
        try:
            _wait_for(future)
        finally:
            future.cancel()
        return _outcome(future)

    def iterate[T](self, items: AsyncIterator[T], *, batch_size: int = READ_AHEAD) -> Generator[T]:
        """Read an asynchronous iterator, up to ``batch_size`` items at a time. Closing the result cancels that."""
        arrived: SimpleQueue[Any] = SimpleQueue()
        has_more = True
        while has_more:
            future = self._start(partial(_read_batch, items, arrived, batch_size))
            try:
                future.add_done_callback(lambda _: arrived.put(_END_OF_BATCH))
                while (item := _next_in(arrived)) is not _END_OF_BATCH:
                    yield item
                    self._check_caller()
                    if self._closing:
                        raise RuntimeNotStartedError(CLOSED)
            finally:
                if self._process_id == this_process.id:  # a forked child must leave its parent's event loop alone
                    future.cancel()
            has_more = _outcome(future)

    def _start[T](self, work: Callable[[], Awaitable[T]]) -> Future[T | Exit]:
        """Start ``work()`` for a caller that will wait for it, once the runtime has started."""
        self._check_caller()
        self._warn_if_host_is_blocked()
        _wait_for(self._started)
        self._started.result()
        future = self.schedule(work)
        if future is None:
            raise RuntimeNotStartedError(CLOSED)
        return future

    def _check_caller(self) -> None:
        """Raise if the caller would wait forever for the runtime's thread."""
        if self._process_id != this_process.id:
            raise ForkedProcessError("this stream was opened before a fork: open a new one in this process")
        if threading.current_thread() is self._thread:
            raise RuntimeError("a BlockingClient can't be used by its own intervention handlers or callbacks")

    def _warn_if_host_is_blocked(self) -> None:
        """Warn once if the caller's event loop hosts agents. It is no error, since other processes still respond."""
        blocked = internals_of(self.runtime).types_in_callers_loop()
        if blocked:
            self._log.warn_once(
                "blocking-client-in-host",
                None,
                "a BlockingClient blocks the event loop that hosts agent type %r, so that host can't respond, and may"
                " seem absent: await the runtime's own methods, or call the client with asyncio.to_thread",
                min(blocked),
            )

    def schedule[T](self, work: Callable[[], Awaitable[T]]) -> Future[T | Exit] | None:
        """Start ``work()`` without waiting for it. Returns None if this is closed, or belongs to the parent process."""

        async def perform() -> T | Exit:
            return await catch_exit(work())

        if self._process_id != this_process.id:
            return None
        with self._lock:
            return None if self._closing else asyncio.run_coroutine_threadsafe(perform(), self._loop)

    def request_close(self) -> None:
        """Start to close, without waiting."""
        if self._process_id != this_process.id:
            return
        with self._lock:
            if not self._closing:
                self._closing = True
                self._loop.call_soon_threadsafe(self._stop.set)

    def close(self) -> None:
        """Deliver what was sent, leave the cluster and end the thread."""
        self.request_close()
        if self._process_id == this_process.id and threading.current_thread() is not self._thread:
            self._thread.join()

    def _run_loop(self) -> None:
        """Run the event loop until the runtime has stopped.

        ``asyncio.run`` may start a thread at its end, which Python refuses during exit.
        """
        at_child_exit = Finalize(None, self.close, exitpriority=0)  # children of multiprocessing skip atexit
        with closing(self._loop):
            try:
                self._main = self._loop.create_task(self._serve())
                self._loop.run_until_complete(self._main)
            finally:
                self.request_close()
                self._loop.run_until_complete(_cancel_other_tasks())
                self._loop.run_until_complete(self._loop.shutdown_asyncgens())
                at_child_exit.cancel()
                _running.discard(self)

    async def _serve(self) -> None:
        try:
            await self.runtime.start()
        except Exception as error:  # noqa: BLE001 - raised in the threads that wait
            self._started.set_exception(error)
            return
        atexit.unregister(_close_all)
        atexit.register(_close_all)  # last, to run before the hooks of the libraries that the start has imported
        self._started.set_result(None)
        await self._stop.wait()
        await self.runtime.close()


def _wait_for(future: Future[Any]) -> None:
    while not future.done():
        with suppress(TimeoutError, CancelledError):
            future.exception(_WAKE_S)


def _outcome[T](future: Future[T | Exit]) -> T:
    if future.cancelled():
        raise RuntimeNotStartedError("the BlockingClient was closed during the call")
    return result_or_exit(future.result())


def _next_in(arrived: SimpleQueue[Any]) -> Any:
    while True:
        with suppress(Empty):
            return arrived.get(timeout=_WAKE_S)


async def _read_batch(items: AsyncIterator[Any], arrived: SimpleQueue[Any], batch_size: int) -> bool:
    """Put the next items into the queue, each as it comes. Returns whether there may be more."""
    has_waited = asyncio.Event()
    count = 0
    async for item in items:
        arrived.put(item)
        count += 1
        # Items that have to be waited for may be large, and a slow reader must not collect many of those.
        if count == batch_size or has_waited.is_set():
            return True
        if count == 1:
            asyncio.get_running_loop().call_soon(has_waited.set)
    return False


async def _cancel_other_tasks() -> None:
    tasks = asyncio.all_tasks() - {asyncio.current_task()}  # noqa: TID251 - the loop is our own
    await cancel_and_wait(*tasks)


def _close_all() -> None:
    for thread in _running.copy():
        thread.close()
