"""An event loop in virtual time: when nothing is runnable, its clock jumps to the next timer.

Sleeping takes no real time and computing takes no virtual time, so a busy machine can't make a timeout expire. From
its creation until it is closed, the loop also drives the clocks of ``environment.current`` and of SQLite stores.
``time.time``, ``time.sleep`` and the runtime's statistics stay real: use ``wall_s`` and ``block_loop`` instead.

The clock doesn't jump while the loop waits for a SQLite store or an executor, so their calls take no time either. It
knows of no other thread, and of no socket. A test that waits for one, or whose thread waits for a timer, needs the
marker ``real_clock``.
"""

from __future__ import annotations

import asyncio
import selectors
import time
from asyncio import Runner  # pytest-asyncio depends on it
from contextlib import ExitStack
from unittest import mock

from zmqagents._platform import environment
from zmqagents.state.sqlite import SqliteStore
from zmqagents.state.sqlite_thread import SqliteThread

ITERATION_S = 10e-6  # the cost of an iteration; without one, a task that polls with sleep(0) would stop the clock


class VirtualClock(environment.Environment):
    """The time of one loop. Its wall clock starts at the real time."""

    def __init__(self):
        super().__init__()
        self.now_s = 1_000.0  # a real uptime is never near zero, which some fields use for "never"
        self._booted_us = time.time_ns() // 1_000 - self.uptime_us()

    def uptime_us(self):
        return int(self.now_s * 1e6)

    def wall_us(self):
        return self._booted_us + self.uptime_us()


class _SkippingSelector(selectors.DefaultSelector):
    """Advances the clock instead of waiting for a timeout."""

    def __init__(self, clock):
        super().__init__()
        self._clock = clock
        self._in_threads = set()

    def wait_for_thread(self, future):
        """Skip no time until the future is done."""
        self._in_threads.add(future)
        future.add_done_callback(self._in_threads.discard)
        return future

    def select(self, timeout=None):
        self._clock.now_s += ITERATION_S
        if timeout is None or (timeout > 0 and self._in_threads):
            return super().select(None)  # call_soon_threadsafe ends this
        events = super().select(0)
        if not events:
            self._clock.now_s += timeout
        return events


class VirtualLoop(asyncio.SelectorEventLoop):
    """asyncio's own loop on a ``VirtualClock``. Only one may be open at a time."""

    def __init__(self):
        self.clock = VirtualClock()
        self._skipper = _SkippingSelector(self.clock)
        super().__init__(self._skipper)
        self._clock_resolution = 1e-9  # as on Linux; on Windows, asyncio would run timers up to 16 ms early
        enqueue = SqliteThread.run

        def enqueue_and_wait(thread, function):
            return self._skipper.wait_for_thread(enqueue(thread, function))

        async def measure_clock(store):  # SQLite itself would return the real time
            store.clock.observe(self.clock.wall_us(), self.clock.uptime_us())

        self._patches = ExitStack()
        self._patches.enter_context(mock.patch.object(environment, "current", self.clock))
        self._patches.enter_context(mock.patch.object(SqliteThread, "run", enqueue_and_wait))
        self._patches.enter_context(mock.patch.object(SqliteStore, "measure_clock", measure_clock))

    def time(self):
        return self.clock.now_s

    def run_in_executor(self, executor, func, *args):
        return self._skipper.wait_for_thread(super().run_in_executor(executor, func, *args))

    async def shutdown_default_executor(self, *timeout):
        # A timer of the loop bounds this wait for a thread.
        await self._skipper.wait_for_thread(self.create_task(super().shutdown_default_executor(*timeout)))

    def close(self):
        super().close()
        self._patches.close()


def run_in_virtual_time(coroutine):
    """As ``asyncio.run``, on a ``VirtualLoop``."""
    with Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(coroutine)


def wall_s():
    """As ``time.time``, on the clock that the runtime reads."""
    return environment.current.wall_us() / 1e6


def block_loop(duration_s):
    """As ``time.sleep`` in the running ``VirtualLoop``: time passes, and nothing runs."""
    asyncio.get_running_loop().clock.now_s += duration_s
