"""Detects whether two texts differ only in timestamps that were derived from the current time.

A string like ``10:30:00`` could be the current time, a duration or an appointment. So a changed timestamp is attributed
to the clock only if it has advanced by the time that passed between producing the two texts. This test works in any
time zone, and also for a deadline such as "now plus one hour".
"""

from __future__ import annotations

import re
import time
from contextlib import suppress
from datetime import date
from typing import TypeAlias, TypedDict

DAY_S = 86_400
UNIX_SPAN_S = 400 * DAY_S  # a long number further from the present is an amount or an id
MONOTONIC_SPAN_S = 3_600

_TIMESTAMP = re.compile(r"(?:(\d{4})-(\d\d)-(\d\d)[T ])?(\d\d?):(\d\d):(\d\d(?:\.\d+)?)")
_LONG_NUMBER = re.compile(r"\b(?:\d{10,19}(?:\.\d+)?|\d{1,9}\.\d{4,})\b")

_Reading: TypeAlias = tuple[float, bool]
"""A parsed timestamp, as ``(seconds, is_absolute)``. ``is_absolute`` is False for a time of day without a date."""


class Times(TypedDict):
    """The timestamps in a text that was produced between the Unix times ``since_s`` and ``until_s``."""

    readings: list[_Reading]
    since_s: float
    until_s: float


def split_times(text: str, since_s: float) -> tuple[str, Times]:
    """Return the text with placeholders for its timestamps, and those. It was produced no earlier than ``since_s``."""
    times = Times(readings=[], since_s=since_s, until_s=time.time())

    def take(found: re.Match[str]) -> str:
        reading = _of_timestamp(found) if found.re is _TIMESTAMP else _of_number(float(found[0]))
        if reading is None:
            return found[0]
        times["readings"].append(reading)
        return "\0"

    return _LONG_NUMBER.sub(take, _TIMESTAMP.sub(take, text)), times


def have_aged(earlier: Times, later: Times, slack_s: float) -> bool:
    """Return whether each timestamp is unchanged, or has advanced by the time between the texts, within ``slack_s``."""
    least_s = later["since_s"] - earlier["until_s"] - slack_s
    most_s = later["until_s"] - earlier["since_s"] + slack_s
    for (old_s, has_date), (new_s, _) in zip(earlier["readings"], later["readings"], strict=False):
        beyond_least_s = new_s - old_s - least_s
        if not has_date:
            beyond_least_s %= DAY_S
        if new_s != old_s and not 0 <= beyond_least_s <= most_s - least_s:
            return False
    return True


def _of_timestamp(found: re.Match[str]) -> _Reading | None:
    year, month, day, hours, minutes, seconds = found.groups()
    of_day_s = int(hours) * 3_600 + int(minutes) * 60 + float(seconds)
    if year is None:
        return of_day_s, False
    with suppress(ValueError):
        return date(int(year), int(month), int(day)).toordinal() * DAY_S + of_day_s, True
    return None


def _of_number(number: float) -> _Reading | None:
    """Parse a number as a timestamp. Returns None if it is far from the current Unix and monotonic times."""
    for per_s in (1, 1e3, 1e6, 1e9):
        if abs(number / per_s - time.time()) < UNIX_SPAN_S:
            return number / per_s, True
    return (number, True) if abs(time.monotonic() - number) < MONOTONIC_SPAN_S else None
