"""Runs a worker's event loop as ``asyncio.run`` does, but lets the worker drain after a task's ``sys.exit()``.

asyncio leaves its loop when any task raises SystemExit. The runtime guards its own tasks, but frameworks run tools in
theirs, and so does ``asyncio.gather`` in a handler. The exit is also stored in its task. So if the loop resumes, the
exit reaches whoever awaits that task: it fails one message, and the others can finish.

Any other end of the loop while its main task runs, as with ``loop.stop()``, is a crash.

*Rejected:* turning a tool's exit into an ordinary error. A program's ``except SystemExit`` would no longer catch it,
and a tool that is meant to end a program with its own loop would no longer do so.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from types import TracebackType
from typing import Any, NamedTuple

from zmqagents._logging import Log

logger = Log()

_Run = Callable[[Coroutine[Any, Any, None]], None]


async def _running_loop() -> asyncio.AbstractEventLoop:
    return asyncio.get_running_loop()


@contextmanager
def _open_loop(main: Coroutine[Any, Any, None]) -> Iterator[_Run]:
    """Yield a function that runs the loop that ``asyncio.run`` would use for ``main``, and then clean up."""
    # nest_asyncio2's `run` keeps to one loop, on which the application may have opened connections during its import.
    loop = asyncio.run(_running_loop()) if getattr(asyncio, "_nest_patched", False) else None
    if loop is None or loop.is_closed():  # as with its option run_close_loop
        with asyncio.Runner() as runner:
            yield runner.run
        return
    try:
        yield loop.run_until_complete
    finally:
        # It doesn't cancel the tasks that outlive `main`, and one with a bare `except:` would never end.
        if inspect.getcoroutinestate(main) != inspect.CORO_CLOSED:
            asyncio.runners._cancel_all_tasks(loop)  # type: ignore[attr-defined]  # noqa: SLF001


class _Deferral(NamedTuple):
    """One ``deferring_exits`` block."""

    main_task: asyncio.Task[Any]
    on_exit: Callable[[], None]


class WorkerLoop:
    """The event loop of a worker process."""

    def __init__(self) -> None:
        self._deferral: _Deferral | None = None
        self._on_crash: Callable[[], None] | None = None
        self._exit: SystemExit | None = None
        self._exit_traceback: TracebackType | None = None
        """The traceback of the exit, before each task that awaits it has added its frames."""

    @property
    def has_deferred_exit(self) -> bool:
        """Whether a task has exited, and the loop has resumed."""
        return self._exit is not None

    @contextmanager
    def deferring_exits(self, on_exit: Callable[[], None]) -> Iterator[None]:
        """Resume the loop after exits during a block of the main task, and call ``on_exit`` after the first.

        Outside such a block, an exit ends the loop: a set-up or a clean-up might wait for the exited task for ever.
        """
        main_task: Any = asyncio.current_task()
        self._deferral = _Deferral(main_task=main_task, on_exit=on_exit)
        try:
            yield
        finally:
            self._deferral = None

    @contextmanager
    def reporting_crash(self, on_crash: Callable[[], None]) -> Iterator[None]:
        """Call ``on_crash`` if the loop ends during a block of the main task, before the tasks are cancelled."""
        self._on_crash = on_crash
        try:
            yield
        finally:
            self._on_crash = None

    def run(self, main: Coroutine[Any, Any, None]) -> None:
        """Run ``main`` to its end, and clean up. Raises its error, or else the first exit that was deferred."""
        with _open_loop(main) as run:
            try:
                self._run_past_exits(run, main)
            finally:
                if self._on_crash is not None:
                    self._on_crash()
        if self._exit is not None:
            raise self._exit.with_traceback(self._exit_traceback)

    def _run_past_exits(self, run: _Run, main: Coroutine[Any, Any, None]) -> None:
        try:
            run(main)
        except SystemExit as error:
            if self._deferral is None:
                raise
            self._exit = error
            self._exit_traceback = error.__traceback__
        else:
            return
        # Outside the except clause, or the exit would become the context of each error during the drain.
        logger.error("worker-task-exited", "the worker drains and restarts, because a task has raised %r", self._exit)
        self._resume(self._deferral)

    def _resume(self, deferral: _Deferral) -> None:
        """Run the loop until the main task has ended."""
        loop = deferral.main_task.get_loop()
        loop.call_soon(deferral.on_exit)
        while not deferral.main_task.done():
            try:
                loop.run_until_complete(deferral.main_task)
            except SystemExit:  # another exit, or the same one in a task that has awaited it
                if self._deferral is None:
                    raise
        deferral.main_task.result()
