"""Reports slow handshakes, for ``protocol/liveness/overload.py``.

A monitor's events carry no times, and a blocked event loop reads them late. So a handshake isn't timed by its end.
Instead, it is slow if it is seen to be unfinished after the limit.

The kernel of a frozen process accepts connections too, so a slow handshake is reported only once it has succeeded. The
first one with a PUB is reported at once: its member has only just been heard of, and in a mass start, hardly any
handshake may succeed within the usual limit.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from zmqagents.transport.base import TransportOptions

SLOW_S = 1.0  # a third of the limit for a handshake with a key; on a LAN, one takes a few milliseconds
_READ_S = 0.005  # any delay lets the event loop poll once


class HandshakeStopwatch:
    """Watches the handshakes with one endpoint."""

    def __init__(self, options: TransportOptions, on_slow: Callable[[], None], *, is_gossip: bool) -> None:
        self._loop = asyncio.get_running_loop()
        self._slow_s = max(SLOW_S, options.zmtp_timeout_ms / 1_000)  # the options may allow for a slow link
        self._on_slow = on_slow
        self._reports_at_once = is_gossip
        self._timer: asyncio.TimerHandle | None = None
        self._is_slow = False

    def start(self) -> None:
        """Begin to watch a handshake, unless it repeats one that has failed."""
        if self._timer is None:
            self._timer = self._loop.call_later(self._slow_s, self._wait_for_events)

    def succeeded(self) -> None:
        """Stop watching, and report the handshake if it was slow."""
        was_slow = self._is_slow
        self.cancel()
        if was_slow:
            self._on_slow()

    def cancel(self) -> None:
        """Stop watching, without a report."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._is_slow = False
        self._reports_at_once = False

    def _wait_for_events(self) -> None:
        # After a blocked iteration, uvloop runs the timers before it reads the event of a handshake's end.
        self._timer = self._loop.call_later(_READ_S, self._note_slow)

    def _note_slow(self) -> None:
        self._is_slow = True
        if self._reports_at_once:
            self._on_slow()
