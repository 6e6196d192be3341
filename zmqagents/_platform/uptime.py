"""A monotonic clock that also advances while the machine is suspended, which ``time.monotonic`` need not do."""

from __future__ import annotations

import sys
import time


def uptime_us() -> int:
    """Microseconds since an arbitrary moment."""
    if sys.platform == "win32":
        uptime_ns = time.perf_counter_ns()
    elif sys.platform == "linux":
        uptime_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
    else:
        uptime_ns = time.clock_gettime_ns(time.CLOCK_MONOTONIC)
    return uptime_ns // 1_000
