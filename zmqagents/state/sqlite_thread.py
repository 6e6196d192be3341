"""The thread that makes SQLite's blocking calls."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import Any, TypeAlias

from zmqagents._tasks import try_set_exception, try_set_result

_Call: TypeAlias = tuple[Callable[[], Any], "asyncio.Future[Any]"]


class SqliteThread:
    """Runs functions one at a time. Unlike an executor's thread, it never prevents the interpreter from exiting."""

    def __init__(self, name: str) -> None:
        self._calls: SimpleQueue[_Call | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._serve, name=name, daemon=True)
        self._thread.start()

    def run[T](self, function: Callable[[], T]) -> asyncio.Future[T]:
        """Return a future of the function's outcome. Cancelling it doesn't interrupt a function that has started."""
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._calls.put((function, future))
        return future

    async def stop(self, cleanup: Callable[[], None]) -> None:
        """Run ``cleanup`` and end the thread. That also happens if this is cancelled."""
        done = self.run(cleanup)
        self._calls.put(None)
        await asyncio.shield(done)
        self._thread.join()

    def _serve(self) -> None:
        while self._execute(self._calls.get()):  # no variable here holds the last result while the thread waits
            pass

    def _execute(self, call: _Call | None) -> bool:
        if call is None:
            return False
        function, future = call
        if future.cancelled():
            return True
        resolve: Callable[[], None]
        try:
            resolve = partial(try_set_result, future, function())
        except BaseException as error:  # noqa: BLE001 - raised in the caller
            resolve = partial(try_set_exception, future, error)
        with suppress(RuntimeError):  # the event loop has closed
            future.get_loop().call_soon_threadsafe(resolve)
        return True
