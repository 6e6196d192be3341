"""A worker that runs in the test's event loop, and can be killed there.

Sharing the loop lets mocks, threads and sockets work as in any test. But asyncio can't end a task without running its
``except`` and ``finally`` blocks, which a real kill skips. So a killed worker is frozen instead: every step of a task
is scheduled with ``call_soon``, and those in the worker's context are held back until the run has been judged.

Synchronous code can't be frozen, since it may hold the loop's thread. It runs on, or ``effect`` *cuts* it off by
raising. That rolls back its transactions and releases its locks, as a real kill does, but also runs its ``finally``
blocks.
"""

from __future__ import annotations

import asyncio
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AsyncExitStack, contextmanager
from contextvars import Context, ContextVar, copy_context
from functools import partial
from itertools import takewhile
from types import FrameType
from typing import Any
from unittest import mock

from zmqagents._inheritance import inherited
from zmqagents._tasks import cancel_and_wait, create_task, setting
from zmqagents.runner.loading import enter_setup
from zmqagents.runtime.api.client import ZmqAgentRuntime, internals_of
from zmqagents.runtime.api.testing import suspended_frames

_LOOPS = ("asyncio.base_events", "asyncio.runners", "uvloop")  # the frames beyond these belong to the test runner

current_worker: ContextVar[Worker | None] = ContextVar("zmqagents_crash_worker", default=None)
effect_caller: ContextVar[Worker | None] = ContextVar("zmqagents_crash_effect_caller", default=None)
"""The current worker, also in the work of thread pools, which don't inherit ``current_worker``."""
is_cut_off: ContextVar[bool] = ContextVar("zmqagents_crash_is_cut_off", default=False)
"""Whether ``effect`` has raised in this task or thread, in a run with a cut."""
inherited(current_worker, effect_caller, is_cut_off)  # they stand for a process, which all of its handlers share


class Worker:
    """Stands for one process of ``zmqagents run``. It starts at once, and needs ``freezable_loop``."""

    def __init__(self, runtime: ZmqAgentRuntime, setup: Callable[..., Any]) -> None:
        self.internals = internals_of(runtime)
        self.started: asyncio.Future[set[str]] = asyncio.get_running_loop().create_future()
        """A future of the worker's agent types, which is done once it has joined."""
        self.is_dead = False
        """Whether it was killed or has stopped. A thread or a clean-up of a dead worker has no effects."""
        self._held: list[Callable[[], object]] | None = None
        """The callbacks that are held back; None unless the worker is frozen."""
        self._tasks: dict[asyncio.Task[Any], None] = {}  # in the order of their start
        self._thread_id = threading.get_ident()
        self._stop_requested = asyncio.Event()
        self.main = create_task(self._serve(runtime, setup))

    async def _serve(self, runtime: ZmqAgentRuntime, setup: Callable[..., Any]) -> None:
        current_worker.set(self)
        effect_caller.set(self)
        self.internals.skip_crash_pauses()
        async with AsyncExitStack() as stack:
            await enter_setup(stack, setup, runtime, "setup")
            stack.push_async_callback(runtime.close)
            self.started.set_result(await self.internals.ensure_started())
            await self._stop_requested.wait()

    def kill(self) -> None:
        """Freeze the worker and close its sockets, from any thread. A running task continues to its next suspension."""
        self._held = []
        self.is_dead = True
        if threading.get_ident() == self._thread_id:  # at once, or that task could still send a response
            self.internals.disconnect()
        else:
            self.main.get_loop().call_soon_threadsafe(self.internals.disconnect)

    async def halt_if_frozen(self) -> None:
        """Freeze the calling task too. A few tasks of the runtime have an empty context, and so escape ``kill``."""
        if self._held is not None:
            current_worker.set(self)
            await asyncio.sleep(0)

    async def stop(self) -> None:
        """Close the runtime without a drain, run the clean-up of ``setup``, and end the tasks that remain."""
        self._stop_requested.set()
        if not self.started.done():
            self.main.cancel()
        if (held := self._held) is not None:
            self._held = None
            # The runtime cancels its handlers itself. It needs its other tasks to close, such as the store's writer.
            for schedule in held:
                schedule()
        await asyncio.wait([self.main])
        self.is_dead = True
        await cancel_and_wait(*(task for task in self._tasks if not task.done()))

    def frames(self) -> list[FrameType]:
        """Return the frames of the worker's tasks and then of all threads, outermost first, for display.

        A synchronous tool runs in one thread, and the fake server that it calls in another, which comes last.
        """
        stacks = [suspended_frames(task) for task in list(self._tasks)]
        threads = sys._current_frames()  # noqa: SLF001 - there is no other way
        for thread_id in sorted(threads, key=lambda ident: ident == threading.get_ident()):
            outwards = (frame for frame, _ in traceback.walk_stack(threads[thread_id]))
            stacks.append(list(takewhile(lambda frame: frame.f_globals.get("__name__") not in _LOOPS, outwards)))
        return [frame for stack in stacks for frame in reversed(stack)]

    def run_or_hold(self, context: Context, callback: Callable[..., object], *arguments: object) -> None:
        """Run a callback of the event loop, unless the worker is frozen."""
        if isinstance(task := getattr(callback, "__self__", None), asyncio.Task):
            self._tasks[task] = None
        if self._held is None:
            callback(*arguments)
        else:
            self._held.append(partial(self.main.get_loop().call_soon, callback, *arguments, context=context))


@contextmanager
def freezable_loop() -> Iterator[None]:
    """Route the callbacks that the running loop schedules in a worker's context through that worker.

    Also pass ``effect_caller`` on to the work of thread pools, including that of ``run_in_executor``.
    """
    loop = asyncio.get_running_loop()
    call_soon, submit = loop.call_soon, ThreadPoolExecutor.submit

    def route(callback: Callable[..., object], *arguments: object, context: Context | None = None) -> asyncio.Handle:
        context = copy_context() if context is None else context
        if (worker := context.get(current_worker)) is None:
            return call_soon(callback, *arguments, context=context)
        return call_soon(worker.run_or_hold, context, callback, *arguments, context=context)

    def hand_over(pool: ThreadPoolExecutor, work: Callable[..., Any], /, *arguments: Any, **named: Any) -> Future[Any]:
        return submit(pool, _call_for, effect_caller.get(), partial(work, *arguments, **named))

    with mock.patch.object(loop, "call_soon", route), mock.patch.object(ThreadPoolExecutor, "submit", hand_over):
        yield


def _call_for(worker: Worker | None, work: Callable[[], object]) -> object:
    with setting(effect_caller, worker), setting(is_cut_off, value=False):  # the thread serves other workers later
        return work()
