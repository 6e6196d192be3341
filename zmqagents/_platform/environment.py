"""The clocks, the randomness and the host name on which a runtime's decisions depend.

The runtime, its stores and its conversations read these only here, and intervals only from their event loop. So a test
can run them unchanged in virtual time, and repeat a run bit for bit: it assigns its own ``Environment`` to ``current``.
Statistics read the real clocks, since they decide nothing. An import contract in ``setup.cfg`` lists them.
"""

from __future__ import annotations

import asyncio
import os
import socket
import sys
import time
from collections.abc import Callable, Coroutine
from random import Random, SystemRandom
from typing import Any

from zmqagents._platform.threads import start_own_loop


class Environment:
    """The operating system's clocks, randomness and host name."""

    def __init__(self) -> None:
        self.entropy: Random = SystemRandom()
        """Secure randomness for ids, which nobody may guess."""
        self.random = Random()
        """Fast randomness for jitter and versions. It makes no system call."""

    def token_hex(self, size_bytes: int) -> str:
        """Return a random id."""
        return self.entropy.randbytes(size_bytes).hex()

    def wall_us(self) -> int:
        """Return this host's clock, in microseconds since 1970."""
        return time.time_ns() // 1_000

    def uptime_us(self) -> int:
        """Read a monotonic clock that also advances while the machine is suspended, as ``time.monotonic`` may not."""
        if sys.platform == "win32":
            uptime_ns = time.perf_counter_ns()
        elif sys.platform == "linux":
            uptime_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
        else:
            uptime_ns = time.clock_gettime_ns(time.CLOCK_MONOTONIC)
        return uptime_ns // 1_000

    def host_name(self) -> str:
        """Return the name of this machine."""
        return socket.gethostname()

    def run_in_own_loop(self, main: Callable[[], Coroutine[Any, Any, None]], name: str) -> asyncio.Future[None]:
        """Run ``main`` on a second event loop, which goes on while this one is blocked. The future is its end."""
        return start_own_loop(main, name)


current = Environment()

if hasattr(os, "register_at_fork"):  # or a child would draw the versions that its parent draws
    os.register_at_fork(after_in_child=current.random.seed)
