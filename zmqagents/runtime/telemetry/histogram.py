"""Histograms of durations that are precise enough for percentiles.

A duration is rounded down to two significant digits, and a percentile is the duration at its rank. It is therefore
never above the slowest message. Interpolating within ``BOUNDS_S`` would turn calls of 21 s into a p99 of 49 s.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Mapping

from zmqagents.runtime.telemetry.stats import BOUNDS_S, Queue, Row

BINS_US = (*range(1, 10), *(digits * 10**power for power in range(10) for digits in range(10, 100)))
"""The lower bound of each bin, from a microsecond to over a day."""
BIN_ENDS_S = tuple(bin_us / 1e6 for bin_us in BINS_US[1:])

_BUCKET_OF_BIN = {bin_us: bisect_right(BOUNDS_S, bin_us / 1e6) for bin_us in BINS_US}
_BUCKET_STARTS_US = (1, *(round(bound_s * 1e6) for bound_s in BOUNDS_S))


def buckets_of(histogram_us: Mapping[int, int]) -> list[int]:
    """The same counts by ``BOUNDS_S``, without trailing zeros."""
    buckets = [0] * (_BUCKET_OF_BIN[max(histogram_us)] + 1) if histogram_us else []
    for bin_us, count in histogram_us.items():
        buckets[_BUCKET_OF_BIN[bin_us]] += count
    return buckets


def merged(rows: Iterable[Row | Queue]) -> Counter[int]:
    """The sum of the rows' histograms. Release 0.1.0 reports only buckets, which count at their lower bounds."""
    total: Counter[int] = Counter()
    for row in rows:
        total.update(row.histogram_us or dict(zip(_BUCKET_STARTS_US, row.buckets, strict=False)))
    return total


def percentile_s(histogram_us: Mapping[int, int], percent: int) -> float:
    """The nearest-rank percentile; 0 if the histogram is empty."""
    total, seen = sum(histogram_us.values()), 0
    for bin_us, count in sorted(histogram_us.items()):
        seen += count
        if count and 100 * seen >= percent * total:
            return bin_us / 1e6
    return 0.0
