"""Finds the runs of bytes that a value shares with an earlier version of it, however it was edited.

A few bytes of the value, the *probe*, are looked up in the earlier version, and a hit is extended in both directions.
After a miss, the next probe lies further on, by half of what has been skipped so far. So new content costs few
searches, and the Python code runs per edit, not per byte.

*Rejected:* a rolling hash, which needs Python code for each byte; and comparing decoded values, which would need a rule
for each type that a state can hold.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator

PROBE_BYTES = 256  # the shortest run; a reference takes about 100
NEAR_BYTES = 32 << 10
FAR_SEARCHES = 32  # after so many misses, only one search in so many goes beyond NEAR_BYTES: edits can be thousands


class OverlapSearch:
    """The search for runs of one ``source`` in the consecutive pieces of a value."""

    def __init__(self, source: bytes) -> None:
        self._source = source
        self._expected = 0
        self._misses = 0

    def runs_in(self, content: bytes) -> Iterator[tuple[int, int, int]]:
        """Yield ``(start in content, start in source, size)`` for shared runs, in order. It may miss short ones."""
        covered = position = 0
        while position + PROBE_BYTES <= len(content):
            found = self._find(content[position : position + PROBE_BYTES])
            if found < 0:
                self._misses += 1
                position += max(PROBE_BYTES, (position - covered) // 2)
                continue
            before, after = _extent(content, position, memoryview(self._source), found, covered)
            yield position - before, found - before, before + after
            covered = position = position + after
            self._expected = found + after

    def _find(self, probe: bytes) -> int:
        source, expected = self._source, self._expected
        reach = len(source) if self._misses < FAR_SEARCHES or self._misses % FAR_SEARCHES == 0 else NEAR_BYTES
        # What follows the last run goes first, since a text that repeats itself also matches in many wrong places.
        found = source.find(probe, expected, expected + reach)
        return found if found >= 0 else source.find(probe, max(expected - reach, 0), expected + PROBE_BYTES)


def _extent(content: bytes, position: int, source: memoryview, found: int, covered: int) -> tuple[int, int]:
    """Return how many bytes are equal before and after a hit. Those of ``content[:covered]`` don't count."""
    sizes = range(1, min(position - covered, found) + 1)
    before = bisect_left(sizes, True, key=lambda size: not content.endswith(source[found - size : found], 0, position))
    sizes = range(1, len(source) - found + 1)
    after = bisect_left(sizes, True, key=lambda size: not content.startswith(source[found : found + size], position))
    return before, after
