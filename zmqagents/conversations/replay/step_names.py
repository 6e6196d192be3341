"""Numbers the steps of one name, so that each finds its own record in a replay.

Steps that follow each other are numbered in order, whatever their keys: a prompt may contain the time. Concurrent ones
may begin in another order in a replay, so each takes the number that its key had. If no number had its key, it takes a
new one and runs again.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from itertools import count
from typing import Any

from zmqagents.conversations.turn import digest_of

RIVAL_S = 0.05  # a step with an unknown key waits so long for the one whose record it would otherwise take


class StepNames:
    """The names of one attempt. ``remember`` stores an entry, which ``restore`` gets in later attempts."""

    def __init__(self, remember: Callable[[Any], None]) -> None:
        self._remember = remember
        # Each by the path of the enclosing step and the name.
        self._earlier: defaultdict[tuple[str, str], dict[int, str]] = defaultdict(dict)
        self._taken: defaultdict[tuple[str, str], set[int]] = defaultdict(set)
        self._running: Counter[tuple[str, str]] = Counter()
        self._concurrent: set[tuple[str, str]] = set()
        self._unmatched: set[tuple[str, str]] = set()

    def restore(self, entries: Iterable[Any]) -> None:
        """Learn the keys of earlier attempts."""
        for path, name, number, digest, is_concurrent in entries:
            self._earlier[path, name][number] = digest
            if is_concurrent:
                self._concurrent.add((path, name))

    def next(self, path: str, name: str) -> str:
        """The numbered name of something that has no key."""
        return self._take((path, name), self._first_free((path, name)))

    @asynccontextmanager
    async def using(self, path: str, name: str, key: object) -> AsyncIterator[str]:
        """Yield the numbered name of a step, which runs during the block."""
        if key is None:
            yield self.next(path, name)
            return
        stem, digest = (path, name), digest_of(key)
        if self._running[stem]:
            self._concurrent.add(stem)
        self._running[stem] += 1
        try:
            number = await self._number_for(stem, digest)
            if self._earlier[stem].get(number) != digest:
                self._remember([path, name, number, digest, stem in self._concurrent])
            yield self._take(stem, number)
        finally:
            self._running[stem] -= 1

    async def _number_for(self, stem: tuple[str, str], digest: str) -> int:
        unclaimed = self._unclaimed(stem)
        if matches := [number for number in unclaimed if self._earlier[stem][number] == digest]:
            return min(matches)
        if unclaimed and stem not in self._concurrent:
            # The earlier attempt may have ended before the second of two concurrent steps began.
            await asyncio.sleep(RIVAL_S)
        if unclaimed and stem in self._concurrent:
            self._unmatched.add(stem)
            return max(*self._earlier[stem], *self._taken[stem], 0) + 1
        return self._first_free(stem)

    def _unclaimed(self, stem: tuple[str, str]) -> set[int]:
        return self._earlier[stem].keys() - self._taken[stem]

    def _first_free(self, stem: tuple[str, str]) -> int:
        return next(number for number in count(1) if number not in self._taken[stem])

    def _take(self, stem: tuple[str, str], number: int) -> str:
        self._taken[stem].add(number)
        return stem[1] if number == 1 else f"{stem[1]} #{number}"

    def repeated(self) -> list[str]:
        """At the end of a turn: the names under which a step ran while an earlier record stayed unused."""
        return sorted({stem[1] for stem in self._unmatched if self._unclaimed(stem)})
