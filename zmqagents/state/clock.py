"""The store's clock, which due times, retention and expiry follow in all processes.

A process holds it as an offset to its own uptime. Reading it therefore needs no request, and neither an outage nor a
step of the host's clock disturbs it. The store read its clock between a request and the response, so each measurement
gives bounds for the offset. The offset changes only as far as those bounds demand: a slow response does no harm.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from zmqagents._platform import environment

MAX_AGE_US = 30_000_000  # of a measurement; clocks drift apart by a few milliseconds in that time
_STEP_US = 1_000_000  # a larger change is a step of a clock, not drift


def host_now_us() -> int:
    """Return this host's clock, in microseconds since 1970."""
    return environment.current.wall_us()


class SkippedTime:
    """The time that a test has skipped, and the pauses that a further skip may end; see ``zmqagents.testing``."""

    def __init__(self) -> None:
        self.total_us = 0
        self._pauses: dict[asyncio.Event, tuple[str, int]] = {}

    def skip_ms(self, duration_ms: int) -> None:
        """Move all clocks that share this object."""
        self.total_us += duration_ms * 1_000
        for has_skipped in self._pauses:
            has_skipped.set()

    def pause_ends_ms(self, owner: str) -> list[int]:
        """Return when the owner's pauses end."""
        return [end_ms for pause_owner, end_ms in self._pauses.values() if pause_owner == owner]

    async def pause(self, owner: str, end_ms: int, now_ms: Callable[[], int]) -> None:
        """Sleep until ``end_ms``, whether time passes or is skipped."""
        has_skipped = asyncio.Event()
        self._pauses[has_skipped] = owner, end_ms
        try:
            while (remaining_ms := end_ms - now_ms()) > 0:
                has_skipped.clear()
                timer = asyncio.get_running_loop().call_later(remaining_ms / 1_000, has_skipped.set)
                try:
                    await has_skipped.wait()
                finally:
                    timer.cancel()
        finally:
            del self._pauses[has_skipped]


class StoreClock:
    """An estimate of a store's clock. It starts from the host's."""

    def __init__(self) -> None:
        self.uptime_us = environment.current.uptime_us
        self._host_now_us = environment.current.wall_us
        self._offset_us = self._host_offset_us = self._host_now_us() - self.uptime_us()
        self._floor_us = 0
        self._stale_at_us = self.uptime_us()
        self.skipped: SkippedTime | None = None
        """The time that a test has skipped; None outside of tests."""

    def now_us(self) -> int:
        """Return microseconds since 1970. They go back only if the store's clock is set back by more than a second."""
        now_us = max(self.uptime_us() + self._offset_us, self._floor_us)
        return now_us if self.skipped is None else now_us + self.skipped.total_us

    def now_ms(self) -> int:
        """Return the store's time in milliseconds since 1970."""
        return self.now_us() // 1_000

    @property
    def is_stale(self) -> bool:
        """Whether to measure again. After a virtual machine was paused, the only sign is a step of the host's clock."""
        uptime_us = self.uptime_us()
        return self._has_stepped(self._host_now_us() - uptime_us) or uptime_us >= self._stale_at_us

    def observe(self, store_us: int, sent_us: int, resolution_us: int = 1) -> None:
        """Adjust to the time ``store_us`` in a response that has just arrived.

        Its request was sent at the uptime ``sent_us``.
        """
        received_us = self.uptime_us()
        host_offset_us = self._host_now_us() - received_us
        # The step may have come while this response was on its way. Then ``store_us`` is from before it.
        self._stale_at_us = received_us if self._has_stepped(host_offset_us) else received_us + MAX_AGE_US
        self._host_offset_us = host_offset_us
        offset_us = min(max(self._offset_us, store_us - received_us), store_us + resolution_us - sent_us)
        if offset_us < self._offset_us:
            is_drift = self._offset_us - offset_us <= _STEP_US
            self._floor_us = max(self.uptime_us() + self._offset_us, self._floor_us) if is_drift else 0
        self._offset_us = offset_us

    def _has_stepped(self, host_offset_us: int) -> bool:
        """Whether the host's clock has stepped since the last measurement."""
        return abs(host_offset_us - self._host_offset_us) > _STEP_US
