"""Notices that this process gets too little CPU time to keep its connections, on Linux.

A late timer can't tell that from a handler that blocks the event loop, during which libzmq still answers PINGs. But the
scheduler counts how long a thread has run, and how long it was ready to run and had to wait.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

CHECK_S = 1.0
MIN_WAITING_SHARE = 0.5  # of the elapsed time; an idle process also waits for longer than it runs
MIN_WAIT_PER_RUN = 10.0  # a busy process with a tenth of a core still answers in time

_STATISTICS = Path("/proc/thread-self/schedstat")


class _Sample(NamedTuple):
    at_s: float
    ran_s: float
    waited_s: float


class StarvationWatch:
    """Calls ``on_starved`` each second while the event loop's thread is starved, with how long it has been."""

    def __init__(self, loop: asyncio.AbstractEventLoop, on_starved: Callable[[float], None]) -> None:
        self._loop = loop
        self._on_starved = on_starved
        self._timer: asyncio.TimerHandle | None = None
        self._starved_s = 0.0
        first = self._sample()
        if first is not None:
            self._timer = loop.call_later(CHECK_S, self._check, first)

    def close(self) -> None:
        """Stop watching."""
        if self._timer is not None:
            self._timer.cancel()

    def _check(self, before: _Sample) -> None:
        now = self._sample()
        self._timer = self._loop.call_later(CHECK_S, self._check, now or before)
        if now is None:  # no file descriptor is free
            return
        elapsed_s = now.at_s - before.at_s
        ran_s = now.ran_s - before.ran_s
        waited_s = now.waited_s - before.waited_s
        if waited_s > MIN_WAITING_SHARE * elapsed_s and waited_s > MIN_WAIT_PER_RUN * ran_s:
            self._starved_s += elapsed_s
            self._on_starved(self._starved_s)
        else:
            self._starved_s = 0.0

    def _sample(self) -> _Sample | None:
        """Read the scheduler's totals; None if the system doesn't provide them."""
        try:
            ran_ns, waited_ns, *_ = map(int, _STATISTICS.read_bytes().split())
        except OSError, ValueError:
            return None
        return _Sample(self._loop.time(), ran_ns / 1e9, waited_ns / 1e9)
