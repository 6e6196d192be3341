"""Detects that an event loop was closed.

asyncio has no hook for that. But a loop drops its timers when it is closed or garbage-collected. So a timer in the
distant future holds the only reference to an object, whose finalizer then runs. Rejected: replacing ``loop.close``,
which uvloop doesn't allow; a thread that polls.
"""

from __future__ import annotations

import asyncio
import logging
import sys
import weakref
from collections.abc import Callable

logger = logging.getLogger("zmqagents")

FAR_S = 100 * 365 * 24 * 3_600.0


class _Held:
    """The object that only the timer refers to."""

    def __init__(self, closed: Callable[[], None]) -> None:
        self.closed: Callable[[], None] | None = closed

    def let_go(self) -> None:
        """The timer's callback. It is never called."""

    def __del__(self) -> None:
        if self.closed is None or sys.is_finalizing():  # the operating system closes the sockets of a process that ends
            return
        try:
            self.closed()
        except Exception:
            logger.exception("a runtime whose event loop was closed could not be ended")


class LoopEnd:
    """Calls ``closed``, in the thread that closed the loop, unless ``dismiss`` was called before."""

    def __init__(self, loop: asyncio.AbstractEventLoop, closed: Callable[[], None]) -> None:
        held = _Held(closed)
        self._held = weakref.ref(held)
        self._timer = weakref.ref(loop.call_later(FAR_S, held.let_go))

    def dismiss(self) -> None:
        """Don't call ``closed`` any more."""
        held, timer = self._held(), self._timer()
        if held is not None:
            held.closed = None
        if timer is not None:
            timer.cancel()
