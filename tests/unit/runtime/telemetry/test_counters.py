"""Message counters and their bounds."""

from __future__ import annotations

import math
from dataclasses import dataclass

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from zmqagents._text import without_uuids
from zmqagents.runtime.telemetry.counters import (
    MAX_ERRORS,
    MAX_KEYS,
    MAX_ROWS,
    OTHERS,
    CounterTable,
    Counts,
    TimedCounter,
)
from zmqagents.runtime.telemetry.stats import BOUNDS_S, StatsRow, percentile_s

TEAM = "6b3c6f1e-0d5c-4a53-9a35-3f6f5a2f9d11"


@dataclass
class Ask:
    """A message."""


def handle(table: CounterTable, agent_type: str, taken_s: float = 0.001, error: BaseException | None = None) -> None:
    tally = table["planner", agent_type, Ask, True]
    tally.started += 1
    (tally if error is None else tally.failed(error)).add(taken_s)


@pytest.mark.parametrize(
    ("name", "shown"),
    [
        (f"writer_{TEAM}", "writer"),
        (f"group_topic_{TEAM.replace('-', '')}", "group_topic"),
        (TEAM, "(uuid)"),
        ("writer-2", "writer-2"),
        ("wri\nter", "wri\\nter"),
    ],
)
def test_names_are_reported_without_uuids_and_control_characters(name: str, shown: str) -> None:
    assert without_uuids(name) == shown


def test_row_records_caller_callee_count_and_duration() -> None:
    table = CounterTable()
    handle(table, "writer", 0.0015)
    handle(table, f"writer_{TEAM}", 0.0015)
    assert table.rows() == [
        StatsRow(
            "writer", "Ask", "call", "planner", count=2, total_s=0.003, buckets=[0, 0, 0, 0, 2], histogram_us={1_500: 2}
        )
    ]


def test_failures_have_rows_of_their_own_by_exception() -> None:
    table = CounterTable()
    handle(table, "writer")
    handle(table, "writer", error=KeyError("a"))
    handle(table, "writer", error=TimeoutError())
    assert {row.error: row.count for row in table.rows()} == {"": 1, "KeyError": 1, "TimeoutError": 1}


def test_handler_that_has_not_ended_is_running() -> None:
    table = CounterTable()
    handle(table, "writer", error=KeyError("a"))
    table["planner", "writer", Ask, True].started += 1
    assert [(row.running, row.count) for row in table.rows() if not row.error] == [(1, 0)]


def test_rows_are_bounded_and_overflow_is_counted_together() -> None:
    table = CounterTable()
    for number in range(MAX_ROWS + 50):
        handle(table, f"type{number}")
    rows = {row.to: row.count for row in table.rows()}
    assert len(rows) == MAX_ROWS + 1
    assert rows[OTHERS] == 50


def test_names_with_new_uuids_use_bounded_memory() -> None:
    table = CounterTable()
    for number in range(MAX_KEYS + 50):
        handle(table, f"writer_{number:08x}{TEAM[8:]}")
    assert len(table) <= MAX_KEYS
    assert [row.count for row in table.rows()] == [MAX_KEYS + 50]


def test_classes_of_exceptions_are_bounded() -> None:
    tally = TimedCounter()
    for number in range(MAX_ERRORS + 5):
        tally.failed(type(f"Error{number}", (Exception,), {})()).add(0.0)
    assert len(tally.errors) == MAX_ERRORS + 1
    assert sum(tally.errors[OTHERS].buckets) == 5


def test_dead_letters_are_counted_by_topic_type() -> None:
    counts = Counts()
    for topic_type in ("news", f"news_{TEAM}", "orders"):
        counts.dead_letter(topic_type)
    assert counts.dead_letters == {"news": 2, "orders": 1}


@given(st.lists(st.floats(1e-5, 86_400), min_size=1), st.sampled_from([50, 99, 100]))
@example([21.0] * 160 + [29.0], 99)
def test_percentile_is_the_true_one_rounded_down_to_two_digits(durations_s, percent):
    tally = TimedCounter()
    for taken_s in durations_s:
        tally.add(taken_s)
    true_s = sorted(durations_s)[math.ceil(len(durations_s) * percent / 100) - 1]
    assert 0.9 * true_s < percentile_s(tally.histogram_us, percent) <= true_s


def test_percentile_of_no_messages_is_0() -> None:
    assert percentile_s({}, 50) == 0.0


def test_time_above_the_last_bound_is_counted() -> None:
    tally = TimedCounter()
    tally.add(1e9)
    assert tally.buckets == [0] * len(BOUNDS_S) + [1]
