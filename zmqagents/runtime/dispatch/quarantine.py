"""Retries the messages that were running in a lost process one at a time, to tell the cause from its neighbours.

Most crashes are no message's fault, and handlers take minutes. So after one crash the retries are only staggered. After
a second, each runs without other suspects, because the third makes a dead letter.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

PAUSE_S = 0.25  # for each crash, before a retry
STAGGER_S = 0.25
ALONE_S = 120.0  # a suspect that waits for a person must not hold up the others for longer


class Quarantine:
    """The suspects of one process."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()

    async def enter(self, crashes: int, *, pauses: bool = True) -> Callable[[], None]:
        """Wait until a suspect may start. Returns what lets the next one start; it may be called repeatedly."""
        await asyncio.sleep(PAUSE_S * crashes if pauses else 0)
        await self._lock.acquire()

        def leave() -> None:
            if not timer.cancelled():
                timer.cancel()
                self._lock.release()

        timer = asyncio.get_running_loop().call_later(STAGGER_S if crashes == 1 else ALONE_S, leave)
        return leave
