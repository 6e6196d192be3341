"""Computes the occurrences of cron schedules, handling daylight saving time as Debian's cron does.

A schedule with a fixed hour and minute, such as ``30 2 * * *``, follows the wall clock. If the clocks jump from 02:00
to 03:00, it fires at 03:00. If 02:30 occurs twice, it fires only the first time.

A schedule whose hour or minute starts with ``*`` follows elapsed time. It doesn't make up for a skipped hour, and fires
in both passes of a repeated hour.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, tzinfo

from msgspec import Struct

UTC_NAME = "UTC"


class Cron(Struct, frozen=True, array_like=True, gc=False):
    """A schedule: a cron expression (five fields, or six with seconds first) and an IANA time zone name."""

    expression: str
    timezone: str = UTC_NAME

    def next_ms(self, after_ms: int) -> int:
        """Return the first scheduled time after ``after_ms``, in milliseconds since the epoch.

        Raises ValueError if the schedule is invalid or never occurs.
        """
        from cronsim import CronSimError  # noqa: PLC0415 - few programs need it, and it slows every import

        try:
            for occurrence in self._occurrences(datetime.fromtimestamp(after_ms // 1_000, self._zone())):
                # During a repeated hour, the wall clock's next match may have passed already.
                if (at_ms := round(occurrence.timestamp()) * 1_000) > after_ms:
                    return at_ms
        except CronSimError as error:
            raise self._invalid(str(error).lower()) from None
        raise self._invalid("it never occurs")

    def _occurrences(self, start: datetime) -> Iterator[datetime]:
        from cronsim import CronSim  # noqa: PLC0415

        if any(field.startswith("*") for field in self.expression.split()[-5:-3]):
            yield from CronSim(self.expression, start)
            return
        # The library would follow the wall clock only for five fields.
        for wall_time in CronSim(self.expression, start.replace(tzinfo=None)):
            occurrence = wall_time.replace(tzinfo=start.tzinfo, fold=0)
            while _is_skipped(occurrence):
                occurrence = occurrence.replace(second=0) + timedelta(minutes=1)
            yield occurrence

    def _zone(self) -> tzinfo:
        if self.timezone == UTC_NAME:  # needs no database
            return UTC
        from zoneinfo import ZoneInfo  # noqa: PLC0415

        try:
            return ZoneInfo(self.timezone)
        except KeyError, ValueError, OSError:  # a name such as "Europe" is a directory
            raise ValueError(
                f"timezone={self.timezone!r:.80} is unknown: write an IANA name, such as 'Europe/Berlin'. A system"
                " without a time zone database needs `pip install tzdata`"
            ) from None

    def _invalid(self, reason: str) -> ValueError:
        return ValueError(
            f"cron={self.expression!r:.80}: {reason}. Write minute, hour, day of the month, month and day of the week,"
            " such as '30 2 * * MON-FRI'"
        )


def _is_skipped(local: datetime) -> bool:
    """Return whether a local time falls in the gap left when the clocks go forward."""
    return local.astimezone(UTC).astimezone(local.tzinfo) != local
