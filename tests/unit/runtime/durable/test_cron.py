"""The times of cron schedules, and the arguments that declare them."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta, timezone
from zoneinfo import ZoneInfo

import pytest
from msgspec.structs import replace

from tests.support import phases
from zmqagents import Reminder
from zmqagents.runtime.durable.core.cron import Cron
from zmqagents.runtime.durable.core.message import Body, new_reminder
from zmqagents.runtime.durable.reminders import Timing

BERLIN = "Europe/Berlin"  # in 2026 it skips from 02:00 to 03:00 on 29 March, and repeats that hour on 25 October


def ms(text):
    return round(datetime.fromisoformat(text).timestamp() * 1_000)


def occurrences(expression, after, count, zone=BERLIN):
    found, at_ms = [], ms(after)
    for _ in range(count):
        at_ms = Cron(expression, zone).next_ms(at_ms)
        found.append(datetime.fromtimestamp(at_ms / 1_000, ZoneInfo(zone)).strftime("%d %H:%M%z")[:-2])
    return found


@pytest.mark.parametrize("expression", ["30 2 * * *", "0 30 2 * * *"])
def test_skipped_time_occurs_when_the_gap_ends(expression):
    assert occurrences(expression, "2026-03-28T00:00+01:00", 3) == ["28 02:30+01", "29 03:00+02", "30 02:30+02"]


def test_several_skipped_times_occur_once():
    assert occurrences("0,30 2,3 * * *", "2026-03-29T00:00+01:00", 3) == ["29 03:00+02", "29 03:30+02", "30 02:00+02"]


@pytest.mark.parametrize("expression", ["30 2 * * *", "0 30 2 * * *"])
def test_repeated_time_occurs_the_first_time(expression):
    assert occurrences(expression, "2026-10-24T00:00+02:00", 3) == ["24 02:30+02", "25 02:30+02", "26 02:30+01"]


def test_repeated_time_does_not_occur_again_when_declared_in_the_second_hour():
    assert occurrences("30 2 * * *", "2026-10-25T02:10+01:00", 1) == ["26 02:30+01"]


def test_schedule_with_a_wildcard_follows_elapsed_time_through_both_changes():
    assert occurrences("30 * * * *", "2026-03-29T01:00+01:00", 2) == ["29 01:30+01", "29 03:30+02"]
    assert occurrences("30 * * * *", "2026-10-25T02:00+02:00", 3) == ["25 02:30+02", "25 02:30+01", "25 03:30+01"]


def test_skipped_midnight_occurs_on_its_day():
    days = occurrences("0 0 * * *", "2026-09-05T12:00-04:00", 2, "America/Santiago")
    assert days == ["06 01:00-03", "07 00:00-03"]


def nightly(zone):
    reminder = new_reminder(
        "a/b", "n", Body(("T", "", b"")), created_us=0, due_ms=ms("2026-01-01T02:00+01:00"), every_ms=0
    )
    return replace(reminder, cron=Cron("0 2 * * *", zone))


def test_missed_occurrences_are_skipped_after_one_late_delivery():
    assert phases.succeeded(nightly(BERLIN), ms("2026-01-09T12:00+01:00")).due_ms == ms("2026-01-10T02:00+01:00")


def test_host_without_the_time_zone_leaves_a_dead_letter():
    after = phases.succeeded(nightly("Mars/Olympus"), ms("2026-01-01T02:00+01:00"))
    assert after.dead
    assert "tzdata" in after.error


def test_spelling_of_a_schedule_does_not_matter():
    assert Timing.of(0, None, " 0  2 * * mon", ZoneInfo(BERLIN)) == Timing.of(0, None, "0 2 * * MON", BERLIN)
    assert Timing.of(0, None, "0 2 * * *", UTC) == Timing.of(0, None, "0 2 * * *", None)


@pytest.mark.parametrize(
    ("arguments", "error", "text"),
    [
        ((0, None, "", None), ValueError, "wrong number of fields"),
        ((0, None, "61 * * * *", None), ValueError, "bad minute"),
        ((0, None, "0 0 30 2 *", None), ValueError, "bad day-of-month"),
        ((0, None, "0 0 */31 2 MON#5", None), ValueError, "never occurs"),
        ((0, None, 5, None), TypeError, "cron"),
        ((0, None, "0 2 * * *", "Berlin"), ValueError, "IANA"),
        ((0, None, "0 2 * * *", "Europe"), ValueError, "IANA"),
        ((0, None, "0 2 * * *", ""), ValueError, "IANA"),
        ((0, None, "0 2 * * *", timezone(timedelta(hours=1))), TypeError, "IANA"),
        ((5, None, "0 2 * * *", None), ValueError, "omit in_s"),
        ((0, 60, "0 2 * * *", None), ValueError, "omit in_s"),
        ((0, 60, None, BERLIN), ValueError, "pass cron"),
    ],
)
def test_invalid_schedule_is_refused(arguments, error, text):
    with pytest.raises(error, match=text):
        Timing.of(*arguments)


def test_reminder_still_unpacks_into_four_values():
    name, _, every_s, message_type = Reminder("n", datetime.now(UTC), None, "T")
    assert (name, every_s, message_type) == ("n", None, "T")
