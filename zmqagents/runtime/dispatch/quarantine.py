"""Restarts the messages that were running in a lost process, so that a poison message stands out from its neighbours.

Most crashes are no message's fault, and handlers take minutes. So after one crash the suspects are only staggered, in
groups that double. After a second they run one at a time, because a crash of a suspect that runs alone convicts it. If
that takes too long, the rest run as a group. A crash of a group convicts nobody, but halves its members' next groups.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

PAUSE_S = 0.25  # for each crash, before a retry
STAGGER_S = 0.25
ONE_BY_ONE_S = 5.0  # then the suspects that still wait run in groups
MAX_ROUND_S = 120.0  # a suspect that waits for a person must not hold up the others for longer


class Clearance(NamedTuple):
    """A suspect may start."""

    leave: Callable[[], None]
    """To be called when it has ended, or only waits. It may be called repeatedly."""
    group_size: int
    """How many suspects run in its group, if it has crashed twice; else 0."""


class _Suspect(NamedTuple):
    admitted: asyncio.Future[Clearance]
    max_group: float


class Quarantine:
    """The suspects of one process."""

    def __init__(self) -> None:
        self._staggered = _Rounds(STAGGER_S, lambda rounds, _: 1 << rounds, is_isolating=False)
        self._isolated = _Rounds(
            MAX_ROUND_S, lambda _, age_s: 1 if age_s < ONE_BY_ONE_S else math.inf, is_isolating=True
        )

    async def enter(self, crashes: int, *, max_group: float = 1, pauses: bool = True) -> Clearance:
        """Wait until a suspect may start. After two crashes, it runs in a group of at most ``max_group``."""
        await asyncio.sleep(PAUSE_S * crashes if pauses else 0)
        return await (self._staggered.enter(math.inf) if crashes == 1 else self._isolated.enter(max_group))


class _Rounds:
    """Admits one group at a time. A round ends when all its members have left, or after ``round_s``.

    ``size`` gives a group's size from the number of earlier rounds, and the time since the queue was last empty.
    """

    def __init__(self, round_s: float, size: Callable[[int, float], float], *, is_isolating: bool) -> None:
        self._round_s = round_s
        self._size = size
        self._is_isolating = is_isolating
        self._waiting: deque[_Suspect] = deque()
        self._running: set[asyncio.Future[Clearance]] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._rounds = 0
        self._since_s = 0.0

    async def enter(self, max_group: float) -> Clearance:
        loop = asyncio.get_running_loop()
        admitted: asyncio.Future[Clearance] = loop.create_future()
        self._waiting.append(_Suspect(admitted, max_group))
        if self._timer is None:
            self._rounds, self._since_s = 0, loop.time()
            self._next_round()
        try:
            return await admitted
        except asyncio.CancelledError:
            self._leave(admitted)
            raise

    def _leave(self, member: asyncio.Future[Clearance]) -> None:
        if member in self._running:
            self._running.remove(member)
            if not self._running and not member.get_loop().is_closed():  # else its task is being garbage-collected
                self._next_round()

    def _next_round(self) -> None:
        loop = asyncio.get_running_loop()
        if self._timer is not None:
            self._timer.cancel()
        size = self._size(min(self._rounds, 32), loop.time() - self._since_s)
        group: list[asyncio.Future[Clearance]] = []
        while self._waiting and len(group) < min(size, self._waiting[0].max_group):
            suspect = self._waiting.popleft()
            if not suspect.admitted.done():
                group.append(suspect.admitted)
                size = min(size, suspect.max_group)
        self._running, self._rounds = set(group), self._rounds + 1
        self._timer = loop.call_later(self._round_s, self._next_round) if group else None
        for member in group:
            member.set_result(Clearance(partial(self._leave, member), len(group) * self._is_isolating))
