"""Timeouts for a store's response that don't take this process's own delays for the store's silence.

A handler that blocks the event loop, or a lack of CPU time, keeps a response unread in its socket. So a timeout is
counted in ticks. One long block uses up only one of them. Each tick also takes a few iterations of the loop, so a
request gets the iterations that it needs even if all of them are slow. On an idle loop, those take no time.

*Rejected:* not counting the ticks that come late. A process that is always busy would never notice an outage.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

TICKS = 20
ITERATIONS_PER_TICK = 5  # a round trip takes two or three, and a new connection some dozens


class Countdown:
    """Calls ``on_end`` after ``timeout_s``, or later if the loop is held up. It restarts while ``is_excused``."""

    def __init__(
        self, timeout_s: float, on_end: Callable[[], object], is_excused: Callable[[], bool] = lambda: False
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._tick_s = timeout_s / TICKS
        self._on_end = on_end
        self._is_excused = is_excused
        self._handle: asyncio.Handle = self._loop.call_later(self._tick_s, self._count, 1)

    def close(self) -> None:
        """Stop counting."""
        self._handle.cancel()

    def _count(self, iterations: int) -> None:
        if self._is_excused():
            iterations = 0
        if iterations == TICKS * ITERATIONS_PER_TICK:
            self._on_end()
        elif iterations % ITERATIONS_PER_TICK:
            self._handle = self._loop.call_soon(self._count, iterations + 1)
        else:
            self._handle = self._loop.call_later(self._tick_s, self._count, iterations + 1)
