"""The workloads that compare this tree with the baseline release."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

from . import call_counts, chat_measures, job_measures, measures, memory_measures, stores, token_measures, turn_measures
from .contenders import BASELINE, DISTANCE_S, HTTP_STREAMS, STATEFUL_JOBS, STEPS, STORES, TURN_HOSTS, USER_JOBS
from .measures import ECHO_IN_FLIGHT, IN_FLIGHT, STEP_JOBS_IN_FLIGHT
from .results import Better, Goal
from .row import Row

MORE, LESS = Better.MORE, Better.LESS


_Goals = dict[str, tuple[float, float]]
"""Each contender's must and aim."""
_NO_SLOWER = (1.05, 1.0)
_HOT_PATH = (1.03, 1.0)
_SMALL_MESSAGE = (1.02, 1.0)


def _time_row(name: str, title: str, unit: str, goals: _Goals, peers: Sequence[str] = (), **measuring: Any) -> Row:
    """Return a row of a cost, such as CPU time, with ``goals`` against the baseline release."""
    contenders = (*(one + suffix for one in goals for suffix in ("", f"-{BASELINE}")), *peers)
    against = tuple(Goal(one, f"{one}-{BASELINE}", must, aim) for one, (must, aim) in goals.items())
    return Row(name, f"{title}, beside release {BASELINE}", unit, LESS, contenders, goals=against, **measuring)


def _growth_row(name: str, title: str, own: str, work: str) -> Row:
    """Return a row that tells whether the bytes of a turn grow in proportion to its tool calls."""
    return Row(
        name,
        f"bytes sent to PostgreSQL by a turn of {turn_measures.MANY_CALLS} calls {title}, beside release {BASELINE}",
        f"x those of {turn_measures.FEW_CALLS}",
        LESS,
        (own, f"{own}-{BASELINE}"),
        partial(turn_measures.growth_of_bytes, work),
        goals=(Goal(own, "", must=5, aim=4),),
        most_rounds=1,
        needs_warming=False,
    )


_LONG = 1_000  # turns
_LONG_HISTORY = partial(turn_measures.have_history, _LONG)
_ON_POSTGRESQL = STATEFUL_JOBS["postgresql"]
_AGENT_TOKENS = "tokens-pydantic-ai"
_TOKEN_RATE = f"{token_measures.TOKENS_PER_S:,} a second"

RELEASE_ROWS = (
    _time_row(
        "cpu-calls",
        f"CPU of a call, {IN_FLIGHT} in flight",
        "µs",
        {"zmqagents": _SMALL_MESSAGE},
        how=measures.cpu_of_calls,
    ),
    _time_row("cpu-lone-call", "CPU of a lone call", "µs", {"zmqagents": _NO_SLOWER}, how=measures.cpu_of_lone_calls),
    _time_row(
        "cpu-local-call",
        "CPU of a lone call within one process",
        "µs",
        {"zmqagents-local": _SMALL_MESSAGE},
        how=measures.cpu_of_lone_calls,
    ),
    _time_row(
        "cpu-events",
        "CPU of each delivery of events to 4 processes",
        "µs",
        {"zmqagents": _SMALL_MESSAGE},
        how=measures.cpu_of_events,
        prepare=measures.prepare_publish,
    ),
    *(
        _time_row(name, f"function calls for {work}", "calls", {own: _SMALL_MESSAGE}, how=call_counts.of_calls)
        for name, work, own in (
            ("count-local-call", "a call within one process", "zmqagents-local"),
            ("count-call", "a lone call", "zmqagents"),
            ("count-job", "a lone job on PostgreSQL that changes a state", _ON_POSTGRESQL),
        )
    ),
    _time_row(
        "count-events",
        "function calls for each delivery of events to 4 processes",
        "calls",
        {"zmqagents": _SMALL_MESSAGE},
        how=call_counts.of_events,
        prepare=measures.prepare_publish,
    ),
    _time_row(
        "idle-worker",
        f"CPU of an idle worker with {measures.LOADED_AGENTS:,} persisted agents in memory",
        "µs/s",
        {"zmqagents-loaded": _HOT_PATH},
        how=measures.cpu_of_idle_worker,
        prepare=measures.load_agents,
    ),
    Row(
        "release-echo",
        f"echo of 1 MiB, {ECHO_IN_FLIGHT} in flight, beside release {BASELINE}",
        "MB/s",
        MORE,
        ("zmqagents", f"zmqagents-{BASELINE}"),
        measures.echo,
        goals=(Goal("zmqagents", f"zmqagents-{BASELINE}", must=0.95, aim=1.0),),
    ),
    _time_row(
        "cpu-import", "CPU of importing the runtime", "ms", {"zmqagents-import": _NO_SLOWER}, how=measures.cpu_of_import
    ),
    _time_row(
        "cpu-jobs",
        f"CPU of a job that changes a state, {IN_FLIGHT} in flight",
        "µs",
        dict.fromkeys((_ON_POSTGRESQL, STATEFUL_JOBS["sqlite"], STATEFUL_JOBS["redis"]), _SMALL_MESSAGE),
        how=job_measures.cpu_per_job,
    ),
    *(
        Row(
            name,
            f"{title}, {in_flight} in flight, beside release {BASELINE}",
            "jobs/s",
            MORE,
            (own, f"{own}-{BASELINE}"),
            partial(job_measures.jobs, in_flight=in_flight),
            goals=(Goal(own, f"{own}-{BASELINE}", must=must, aim=aim),),
        )
        for name, title, own, in_flight, must, aim in (
            ("latest-jobs", "jobs that change a state", _ON_POSTGRESQL, IN_FLIGHT, 0.95, 1.0),
            ("latest-steps", f"jobs of {STEPS} steps", "zmqagents-steps", STEP_JOBS_IN_FLIGHT, 0.95, 1.0),
        )
    ),
    _time_row(
        "latest-lone-job",
        "a lone job on PostgreSQL that changes a state, p50",
        "µs",
        {_ON_POSTGRESQL: _NO_SLOWER},
        how=measures.one_by_one,
    ),
    _time_row(
        "latest-lone-steps",
        f"a lone job of {STEPS} steps, p50",
        "µs",
        {"zmqagents-steps": _NO_SLOWER},
        how=measures.one_by_one,
    ),
    _time_row(
        "distant-steps",
        f"{DISTANCE_S * 1e3:g} ms to the database: time of a job of {STEPS} steps, {STEP_JOBS_IN_FLIGHT} in flight",
        "ms",
        {"steps-distant": _NO_SLOWER},
        how=partial(job_measures.time_per_job, in_flight=STEP_JOBS_IN_FLIGHT),
    ),
    _time_row(
        "reminder-burst",
        "{tenth} agents have a reminder for the same moment: slowest unrelated call",
        "ms",
        {"reminded-script": (1.5, 1.0)},  # a maximum varies widely
        how_alone=job_measures.become_due,
        most_rounds=5,
    ),
    Row(
        "distant-backlog",
        f"{DISTANCE_S * 1e3:g} ms to the database: a backlog of {{tenth}} reminders, beside release {BASELINE}",
        "reminders/trip",
        MORE,
        ("reminded-distant", f"reminded-distant-{BASELINE}"),
        how_alone=job_measures.drain_backlog,
        goals=(Goal("reminded-distant", "", must=20, aim=40),),  # bursts that don't grow give about 16
        most_rounds=1,
    ),
    _time_row("cpu-lone-job", "CPU of a lone job", "µs", {_ON_POSTGRESQL: _NO_SLOWER}, how=measures.cpu_of_lone_calls),
    _time_row(
        "cpu-steps",
        f"CPU of a job of {STEPS} steps, {STEP_JOBS_IN_FLIGHT} in flight",
        "µs",
        {"zmqagents-steps": _NO_SLOWER},
        how=partial(job_measures.cpu_per_job, in_flight=STEP_JOBS_IN_FLIGHT),
    ),
    _time_row(
        "http-stream-cpu",
        f"open event streams, {chat_measures.HTTP_PARTS_PER_S:,} parts a second, server's and worker's CPU per part",
        "µs",
        dict.fromkeys(HTTP_STREAMS, _NO_SLOWER),
        how=chat_measures.cpu_per_part,
    ),
    _time_row(
        "cpu-tokens",
        f"CPU of a token streamed over HTTP, {_TOKEN_RATE}",
        "µs",
        dict.fromkeys(("tokens-50", "tokens-1000"), _NO_SLOWER),
        how=token_measures.cpu_per_token,
    ),
    Row(
        "cpu-agent-tokens",
        f"CPU of a token that Pydantic AI streams over HTTP, 50 streams, {_TOKEN_RATE}, beside release {BASELINE}",
        "µs",
        LESS,
        (_AGENT_TOKENS, f"{_AGENT_TOKENS}-{BASELINE}", "pydantic-ai"),
        token_measures.cpu_per_token,
        goals=(
            Goal(_AGENT_TOKENS, f"{_AGENT_TOKENS}-{BASELINE}", *_NO_SLOWER),
            Goal(_AGENT_TOKENS, "pydantic-ai", aim=1),
        ),
    ),
    _time_row(
        "full-collection",
        "a worker's full garbage collection with 50 open turns of Pydantic AI",
        "ms",
        {_AGENT_TOKENS: _NO_SLOWER},
        how_alone=token_measures.full_collection,
        most_rounds=3,
    ),
    _time_row(
        "token-delay",
        "from a token's emission to its HTTP reader, p50",
        "µs",
        {"tokens-1": _NO_SLOWER},
        peers=["tokens-50", f"tokens-50-{BASELINE}"],  # without a goal, since these tokens wait for the beat
        how=token_measures.delay_of_tokens,
    ),
    _time_row(
        "first-token",
        "from the emission of a turn's first token to its HTTP reader, p50",
        "µs",
        {"tokens-1": _NO_SLOWER},
        how=token_measures.delay_of_first_token,
    ),
    _time_row(
        "cpu-short-turn",
        "CPU of a turn over HTTP in a short conversation, on SQLite",
        "ms",
        dict.fromkeys(TURN_HOSTS, _NO_SLOWER),
        how=memory_measures.short_http_turn,
    ),
    _time_row(
        "cpu-long-turn",
        f"CPU of a turn over HTTP at {chat_measures.LONG_MESSAGES:,} messages, on SQLite",
        "ms",
        dict.fromkeys(TURN_HOSTS, _NO_SLOWER),
        how=chat_measures.long_http_turn,
    ),
    Row(
        "ag-ui-bytes",
        f"response to an AG-UI turn at {chat_measures.LONG_MESSAGES // 2:,} turns, beside release {BASELINE}",
        f"x that at {chat_measures.SHORT_THREAD_TURNS}",
        LESS,
        ("ag-ui-page", f"ag-ui-page-{BASELINE}"),
        chat_measures.page_download,
        goals=(Goal("ag-ui-page", "", must=2),),
        most_rounds=1,
    ),
    Row(
        "turn-trips",
        "round trips to PostgreSQL for a turn over HTTP without tools, p50",
        "trips",
        LESS,
        ("turns-counted", f"turns-counted-{BASELINE}"),
        chat_measures.round_trips_per_turn,
        goals=(Goal("turns-counted", "", must=5, aim=3),),
        most_rounds=1,
    ),
    _time_row(
        "latest-turn",
        "CPU of a submitted AgentChat turn with two model calls and a tool, p50",
        "µs",
        {"zmqagents-hosted": _NO_SLOWER},
        how=chat_measures.submitted_turn,
    ),
    _growth_row("notes-bytes", "that add to deps", "calls-pydantic-ai", "notes"),
    _time_row(
        "cpu-unchanged-deps",
        f"CPU of a turn of {turn_measures.FEW_CALLS} calls beside 2,000 unchanged rows in deps",
        "ms",
        {"calls-pydantic-ai": _NO_SLOWER},
        how=partial(turn_measures.cpu_of_calls, "rows", turn_measures.FEW_CALLS),
    ),
    _growth_row("edits-bytes", "whose results are shortened", "calls-langgraph", "edits"),
    _time_row(
        "window-wal",
        f"write-ahead log of a turn of {turn_measures.WINDOW_CALLS} calls with a sliding window",
        "MB",
        {"calls-langgraph": _NO_SLOWER},
        how=turn_measures.wal_of_window,
        most_rounds=1,
        needs_warming=False,
    ),
    _time_row(
        "cpu-first-turns",
        "CPU of a turn with a tool, on PostgreSQL, at 10 turns",
        "ms",
        dict.fromkeys(("hosted-langgraph", "openai-chat"), _NO_SLOWER),
        how=partial(turn_measures.cost_per_turn, 10),
    ),
    _time_row(
        "cpu-long-graph",
        f"CPU of a LangGraph turn with a tool, on PostgreSQL, at {_LONG:,} turns",
        "ms",
        {"hosted-langgraph": _NO_SLOWER},
        how=partial(turn_measures.cost_per_turn, _LONG, turns=8),
        prepare=_LONG_HISTORY,
    ),
    _time_row(
        "cpu-long-openai",
        f"CPU of a turn of OpenAI's SDK with a trimmed prompt, on PostgreSQL, at {_LONG:,} turns",
        "ms",
        {"openai-chat": _NO_SLOWER},
        how=partial(turn_measures.cost_per_turn, _LONG, turns=10),
        prepare=_LONG_HISTORY,
    ),
    _time_row(
        "cpu-long-ag-ui",
        f"CPU of that turn over AG-UI, at {_LONG:,} turns",
        "ms",
        {"openai-chat": _NO_SLOWER},
        how=partial(turn_measures.cpu_over_ag_ui, _LONG),
        prepare=_LONG_HISTORY,
    ),
    _time_row(
        "cpu-user-jobs",
        f"CPU of a job with a user, on PostgreSQL, {IN_FLIGHT} in flight",
        "µs",
        dict.fromkeys(USER_JOBS, _NO_SLOWER),
        how=job_measures.cpu_per_job,
    ),
    Row(
        "store-calls",
        f"persisted calls in one process, beside release {BASELINE}; the servers don't flush",
        "calls/s",
        MORE,
        tuple(name + suffix for name in STORES for suffix in ("", f"-{BASELINE}")),
        how_alone=stores.calls,
        goals=tuple(Goal(name, f"{name}-{BASELINE}", must=0.95, aim=1.0) for name in STORES),
    ),
    _time_row(
        "cpu-named-calls",
        f"CPU of a persisted call with a message id, {IN_FLIGHT} in flight, on SQLite",
        "µs",
        {"store-sqlite": _HOT_PATH},
        how_alone=stores.named_calls,
    ),
    Row(
        "plain-events",
        f"events of agents that use no durable work, though there is a store, beside release {BASELINE}",
        "events/CPU s",
        MORE,
        ("store-sqlite", f"store-sqlite-{BASELINE}"),
        how_alone=stores.plain_events,
        goals=(Goal("store-sqlite", f"store-sqlite-{BASELINE}", must=0.95, aim=1.0),),
    ),
)
