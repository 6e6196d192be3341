"""Estimates how much of the time of a store's calls is latency, which a larger batch would not add to.

A call also lasts longer if its batch is large or the event loop is busy. So each call counts only as long as the
quickest recent one of its kind. Reads and writes are separate kinds, since a write also waits for a disk or a replica.

A store that spends its time on each item may get no small batch during a backlog. Larger batches would then make its
calls time out. So if even the quickest call is too slow to be explained by distance, nothing counts.

*Rejected:* the quickest call ever. It would outlast a failover to a distant server, which a proxy can hide.
"""

from __future__ import annotations

from zmqagents._platform import environment

PERIOD_US = 5_000_000  # long enough to include a small batch on an idle event loop, even during a backlog
MAX_LATENCY_US = 500_000  # more than a round trip to the other side of the world


class _RecentMinimum:
    """The shortest duration of this period and the previous one. A period without calls doesn't count."""

    def __init__(self) -> None:
        self._previous_us = 0
        self._current_us = 0
        self._period_ends_us = 0

    def including(self, duration_us: int, *, now_us: int) -> int:
        """Add a duration, and return the minimum."""
        if now_us >= self._period_ends_us:
            self._previous_us = self._current_us if self._period_ends_us else duration_us
            self._current_us = duration_us
            self._period_ends_us = now_us + PERIOD_US
        self._current_us = min(self._current_us, duration_us)
        return min(self._previous_us, self._current_us)


class Latency:
    """Adds up the latency of one store's calls."""

    def __init__(self) -> None:
        self._reads = _RecentMinimum()
        self._writes = _RecentMinimum()
        self.total_us = 0

    def note_call(self, began_us: int, *, is_write: bool) -> None:
        """Count a call that has just returned. It began at the uptime ``began_us``."""
        now_us = environment.current.uptime_us()
        quickest = self._writes if is_write else self._reads
        latency_us = quickest.including(now_us - began_us, now_us=now_us)
        if latency_us <= MAX_LATENCY_US:
            self.total_us += latency_us
