"""The guards of hot paths, which compare this tree with the baseline."""

from __future__ import annotations

from functools import partial

from . import call_counts, job_measures, measures, message_rows, token_measures, turn_measures
from .baseline import at_baseline
from .contenders import STEPS
from .measures import IN_FLIGHT, STEP_JOBS_IN_FLIGHT, Measure, Prepare
from .results import Better, Goal
from .row import Row

# Multiples of the baseline's cost. A time has more room, since it varies more between runs.
MAX_COUNT_RATIO = 1.03
MAX_TIME_RATIO = 1.1


def _count_row(name: str, work: str, own: str, how: Measure, prepare: Prepare | None = None) -> Row:
    goal = Goal(own, at_baseline(own), must=MAX_COUNT_RATIO, aim=0.9)
    return Row(name, f"function calls for {work}", "calls", Better.LESS, (own,), how, prepare, goals=(goal,))


def _cpu_row(name: str, work: str, unit: str, own: str, how: Measure, prepare: Prepare | None = None) -> Row:
    goal = Goal(own, at_baseline(own), must=MAX_TIME_RATIO, aim=1)
    return Row(name, f"CPU of {work}", unit, Better.LESS, (own,), how, prepare, goals=(goal,))


def _message_row(way: str, message: str, own: str) -> Row:
    work = f"a lone {way} with {message_rows.TITLES[message]}"
    how = partial(message_rows.cpu_of_messages, message, way, 1)
    return _cpu_row(f"{way}-with-{message}", work, "ms", own, how, partial(message_rows.check, message, way))


GUARD_ROWS = (
    _count_row("count-local-call", "a call within one process", "zmqagents-local", call_counts.of_calls),
    _count_row("count-call", "a lone call", "zmqagents", call_counts.of_calls),
    _count_row(
        "count-events",
        "each delivery of events to 4 processes",
        "zmqagents",
        call_counts.of_events,
        measures.prepare_publish,
    ),
    _count_row("count-job", "a lone job on PostgreSQL that changes a state", "jobs-kept", call_counts.of_calls),
    _cpu_row("cpu-calls", f"a call, {IN_FLIGHT} in flight", "µs", "zmqagents", measures.cpu_of_calls),
    _cpu_row(
        "cpu-persisted-calls",
        f"a call that changes a state, {IN_FLIGHT} in flight",
        "µs",
        "zmqagents-kept",
        measures.cpu_of_calls,
    ),
    _cpu_row(
        "cpu-steps",
        f"a job of {STEPS} steps, {STEP_JOBS_IN_FLIGHT} in flight",
        "µs",
        "zmqagents-steps",
        partial(job_measures.cpu_per_job, in_flight=STEP_JOBS_IN_FLIGHT),
    ),
    _cpu_row(
        "cpu-turn",
        "a LangGraph turn with a tool, on PostgreSQL, at 10 turns",
        "ms",
        "hosted-langgraph",
        partial(turn_measures.cost_per_turn, 10),
    ),
    _cpu_row(
        "cpu-tokens",
        f"a token streamed over HTTP, {token_measures.LOAD}",
        "µs",
        "tokens",
        token_measures.cpu_per_token,
    ),
    _message_row("call", "dataclasses", message_rows.OWN),
    _message_row("call", "models", message_rows.OWN),
    _message_row("job", "chat", "messages-stored"),
)
