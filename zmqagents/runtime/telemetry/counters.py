"""Counts the messages of one process by agent type and message class, with their durations. It is always on.

It has to cost next to nothing, so a message adds to a few numbers of its row, and nothing else is done until a
poll. *Rejected:* OpenTelemetry's histograms, which take ten times as long for each record.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter, defaultdict
from time import monotonic
from typing import TypeAlias

from zmqagents.runtime.identities import without_uuids
from zmqagents.runtime.telemetry.histogram import BIN_ENDS_S, BINS_US, buckets_of
from zmqagents.runtime.telemetry.runs import RunRecorder
from zmqagents.runtime.telemetry.stats import Lag, Row
from zmqagents.runtime.telemetry.watchdog import Watchdog

MAX_ROWS = 1_000  # in each table, and as many topic types; the rest share one row
MAX_KEYS = 10_000  # of raw names, which may contain UUIDs
MAX_ERRORS = 20  # classes of exceptions in each row
OTHERS = "(others)"
LAG_S = 5.0  # for how long the longest lag is reported, at least

Key: TypeAlias = "tuple[str | None, str, type, bool]"
"""The agent type that sent the message, if one did; the agent type or topic type it goes to; the message's class; and
whether it is a call."""


class Tally:
    """The messages of one row with the same outcome: their number and durations."""

    __slots__ = ("count", "errors", "histogram_us", "started", "total_s")

    def __init__(self) -> None:
        self.started = 0
        """How many have started, including those that ended with an exception."""
        self.total_s = 0.0
        self.count = 0
        self.histogram_us: defaultdict[int, int] = defaultdict(int)
        self.errors: dict[str, Tally] = {}
        """Those that ended with an exception, by the name of its class."""

    def add(self, taken_s: float) -> None:
        """Record the duration of one that has ended."""
        self.total_s += taken_s
        self.count += 1
        self.histogram_us[BINS_US[bisect_right(BIN_ENDS_S, taken_s)]] += 1

    def add_instant(self, count: int) -> None:
        """Record ``count`` durations of zero."""
        if count:
            self.count += count
            self.histogram_us[BINS_US[0]] += count

    @property
    def buckets(self) -> list[int]:
        """The counts by ``BOUNDS_S``, without trailing zeros."""
        return buckets_of(self.histogram_us)

    @property
    def running(self) -> int:
        """How many have not ended; any thread may ask."""
        return self.started - self.count - sum(failed.count for failed in list(self.errors.values()))

    def failed(self, error: BaseException) -> Tally:
        """The tally of those that end with such an exception."""
        name = type(error).__name__
        found = self.errors.get(name)
        if found is None:
            if len(self.errors) >= MAX_ERRORS:
                name = OTHERS
            found = self.errors.setdefault(name, Tally())
        return found


class TallyTable(dict[Key, Tally]):
    """The tallies of one kind, by raw names. ``table[key]`` creates a missing one."""

    def __init__(self) -> None:
        super().__init__()
        self._rows: dict[tuple[str, str, str, bool], Tally] = {}

    def __missing__(self, key: Key) -> Tally:
        sender, place, cls, is_call = key
        row = "" if sender is None else without_uuids(sender), without_uuids(place), cls.__name__, is_call
        if row not in self._rows and len(self._rows) >= MAX_ROWS:
            row = OTHERS, OTHERS, OTHERS, is_call
        if len(self) >= MAX_KEYS:
            self.clear()
        tally = self[key] = self._rows.setdefault(row, Tally())
        return tally

    def is_idle(self) -> bool:
        """Whether nothing runs; any thread may ask."""
        return not any(tally.running for tally in list(self._rows.values()))

    def rows(self) -> list[Row]:
        """The tallies as rows of ``Stats``."""
        found = []
        for (sender, place, message, is_call), tally in list(self._rows.items()):
            kind = "call" if is_call else "event"
            for error, failed in list(tally.errors.items()):
                found.append(_row(Row(place, message, kind, sender, error), failed))
            found.append(_row(Row(place, message, kind, sender, "", tally.running), tally))
        return [row for row in found if row.count or row.running]


def _row(row: Row, tally: Tally) -> Row:
    row.count, row.total_s = tally.count, round(tally.total_s, 6)
    row.buckets, row.histogram_us = tally.buckets, dict(tally.histogram_us)
    return row


class LagMeter:
    """Measures how late the event loop runs a periodic timer."""

    def __init__(self) -> None:
        self._tally = Tally()
        self._since_s = 0.0
        self._longest_s = self._before_s = 0.0

    def add(self, late_s: float) -> None:
        """Record the delay of one tick."""
        late_s = max(late_s, 0.0)
        self._tally.add(late_s)
        self._rotate()
        self._longest_s = max(self._longest_s, late_s)

    def _rotate(self) -> None:
        now_s = monotonic()
        if now_s - self._since_s >= LAG_S:
            self._before_s = self._longest_s if now_s - self._since_s < 2 * LAG_S else 0.0
            self._since_s, self._longest_s = now_s, 0.0

    def lag(self) -> Lag:
        """The lag for ``Stats``."""
        self._rotate()
        buckets = self._tally.buckets
        longest_s = max(self._longest_s, self._before_s)
        return Lag(round(longest_s, 6), sum(buckets), round(self._tally.total_s, 6), buckets)


class Counts:
    """All counters of one runtime. They survive a stop and restart."""

    def __init__(self) -> None:
        self.handled = TallyTable()
        """What the agents of this process have handled."""
        self.called = TallyTable()
        """Calls to other processes, and those that reached nobody, as their callers saw them."""
        self.published = TallyTable()
        """Events, by topic type. Only their number counts."""
        self.lag = LagMeter()
        self.runs = RunRecorder()
        self.watchdog = Watchdog(self.handled.is_idle)
        self.seeking: Counter[str] = Counter()
        """Calls that wait for a process that has their agent, by agent type."""
        self.dead_letters: Counter[str] = Counter()
        """By topic type."""

    def loop_turned(self, late_s: float) -> None:
        """Record a tick of the event loop's periodic timer, and its delay."""
        self.watchdog.tick()
        self.lag.add(late_s)

    def dead_letter(self, topic_type: str) -> None:
        """An event on a topic of this type did not reach an agent."""
        name = without_uuids(topic_type)
        if name not in self.dead_letters and len(self.dead_letters) >= MAX_ROWS:
            name = OTHERS
        self.dead_letters[name] += 1
