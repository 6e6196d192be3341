"""An asyncio event loop for the tasks of one simulated process: it runs on the network's virtual time."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from tests.simulation.shell import Shell

MOST_TURNS = 1_000  # until all tasks of a dead process have ended


class EventLoop(asyncio.AbstractEventLoop):
    """What tasks, futures and timers need. Nothing runs while the process is busy, suspended or dead."""

    def __init__(self, process: Shell) -> None:
        self._process = process
        self._ready: deque[asyncio.Handle] = deque()
        self._is_due = False
        self._closed = False
        self.errors: list[str] = []
        """Exceptions of callbacks, and of tasks whose exception was never retrieved."""

    @contextmanager
    def running(self) -> Iterator[None]:
        """This is ``asyncio.get_running_loop()`` meanwhile."""
        before = asyncio._get_running_loop()
        if before is self:
            yield
            return
        asyncio._set_running_loop(self)
        try:
            yield
        finally:
            asyncio._set_running_loop(before)

    def _run(self) -> None:
        self._is_due = False
        with self.running():
            while self._ready:
                handle = self._ready.popleft()
                if not handle.cancelled():
                    handle._run()

    def close(self) -> None:
        """End all tasks, without any effect on the others of the run."""
        self._closed = True
        for _ in range(MOST_TURNS):
            self._run()
            tasks = asyncio.all_tasks(self)
            if not tasks:
                return
            for task in tasks:
                task.cancel()
        raise AssertionError(f"tasks of {self._process.name} can't be cancelled: {asyncio.all_tasks(self)}")

    # -- what asyncio calls ------------------------------------------------------------------------------------

    def time(self) -> float:
        """What the process's clock shows."""
        return self._process.now_s

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        """See asyncio."""
        handle = asyncio.Handle(callback, args, self, context)
        self._ready.append(handle)
        if not self._is_due and not self._closed:
            self._is_due = True
            self._process.network.after(0.0, lambda: self._process.do(self._run))
        return handle

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """See asyncio."""
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """See asyncio."""
        timer = asyncio.TimerHandle(when, callback, args, self, context)

        def ring() -> None:
            if not timer.cancelled():
                self._process.clock.wait_until(when)
                self._ready.appendleft(timer)  # before the tasks that the same turn's input has woken, as in asyncio
                self._run()

        def is_time() -> None:
            if not timer.cancelled():
                self._process.do(ring)

        if not self._closed:
            self._process.network.at(self._process.clock.true_s(when), is_time)
        return timer

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Nothing keeps count of them."""

    def create_future(self) -> asyncio.Future[Any]:
        """See asyncio."""
        return asyncio.Future(loop=self)

    def create_task(self, coro: Any, **named: Any) -> asyncio.Task[Any]:
        """See asyncio."""
        return asyncio.Task(coro, loop=self, **named)

    def is_running(self) -> bool:
        """See asyncio."""
        return not self._closed

    def is_closed(self) -> bool:
        """See asyncio."""
        return self._closed

    def get_task_factory(self) -> None:
        return None

    def get_debug(self) -> bool:
        """See asyncio."""
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """See asyncio."""
        if not self._closed:
            self.errors.append(f"{context.get('message')}: {context.get('exception')!r}")
