"""The workloads that compare this tree with the latest release."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

from . import chat_measures, job_measures, measures, memory_measures, stores, token_measures
from .contenders import LATEST, STATEFUL_JOBS, STEPS, STORES, TURN_HOSTS
from .measures import ECHO_IN_FLIGHT, IN_FLIGHT, STEP_JOBS_IN_FLIGHT
from .results import Better, Goal
from .row import Row

MORE, LESS = Better.MORE, Better.LESS


_Goals = dict[str, tuple[float, float]]
"""Each contender's must and aim."""
_NO_SLOWER = (1.05, 1.0)


def _time_row(name: str, title: str, unit: str, goals: _Goals, peers: Sequence[str] = (), **measuring: Any) -> Row:
    """Return a row of CPU time or latency, with ``goals`` against the latest release."""
    contenders = (*(one + suffix for one in goals for suffix in ("", f"-{LATEST}")), *peers)
    against = tuple(Goal(one, f"{one}-{LATEST}", must, aim) for one, (must, aim) in goals.items())
    return Row(name, f"{title}, beside release {LATEST}", unit, LESS, contenders, goals=against, **measuring)


_ON_POSTGRESQL = STATEFUL_JOBS["postgresql"]
_TOKEN_RATE = f"{token_measures.TOKENS_PER_S:,} a second"

RELEASE_ROWS = (
    _time_row(
        "cpu-calls",
        f"CPU of a call, {IN_FLIGHT} in flight",
        "µs",
        {"zmqagents": _NO_SLOWER},
        how=measures.cpu_of_calls,
    ),
    _time_row("cpu-lone-call", "CPU of a lone call", "µs", {"zmqagents": _NO_SLOWER}, how=measures.cpu_of_lone_calls),
    _time_row(
        "cpu-events",
        "CPU of each delivery of events to 4 processes",
        "µs",
        {"zmqagents": _NO_SLOWER},
        how=measures.cpu_of_events,
        prepare=measures.prepare_publish,
    ),
    Row(
        "release-echo",
        f"echo of 1 MiB, {ECHO_IN_FLIGHT} in flight, beside release {LATEST}",
        "MB/s",
        MORE,
        ("zmqagents", f"zmqagents-{LATEST}"),
        measures.echo,
        goals=(Goal("zmqagents", f"zmqagents-{LATEST}", must=0.95, aim=1.0),),
    ),
    _time_row(
        "cpu-import", "CPU of importing the runtime", "ms", {"zmqagents-import": _NO_SLOWER}, how=measures.cpu_of_import
    ),
    _time_row(
        "cpu-jobs",
        f"CPU of a job that changes a state, {IN_FLIGHT} in flight",
        "µs",
        dict.fromkeys((_ON_POSTGRESQL, STATEFUL_JOBS["sqlite"], STATEFUL_JOBS["redis"]), _NO_SLOWER),
        how=job_measures.cpu_per_job,
    ),
    *(
        Row(
            name,
            f"{title}, {in_flight} in flight, beside release {LATEST}",
            "jobs/s",
            MORE,
            (own, f"{own}-{LATEST}"),
            partial(job_measures.jobs, in_flight=in_flight),
            goals=(Goal(own, f"{own}-{LATEST}", must=0.95, aim=1.0),),
        )
        for name, title, own, in_flight in (
            ("latest-jobs", "jobs that change a state", _ON_POSTGRESQL, IN_FLIGHT),
            ("latest-steps", f"jobs of {STEPS} steps", "zmqagents-steps", STEP_JOBS_IN_FLIGHT),
        )
    ),
    Row(
        "gc-pause",
        f"a worker's longest garbage collection with {token_measures.OPEN_TURNS:,} open turns, beside release {LATEST}",
        "ms",
        LESS,
        ("open-turns", f"open-turns-{LATEST}"),
        token_measures.longest_pause,
        most_rounds=3,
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
        "cpu-tokens",
        f"CPU of a token streamed over HTTP, {_TOKEN_RATE}",
        "µs",
        dict.fromkeys(("tokens-50", "tokens-1000"), _NO_SLOWER),
        how=token_measures.cpu_per_token,
    ),
    _time_row(
        "cpu-agent-tokens",
        f"CPU of a token that Pydantic AI streams over HTTP, 50 streams, {_TOKEN_RATE}",
        "µs",
        {"tokens-pydantic-ai": _NO_SLOWER},
        how=token_measures.cpu_per_token,
        peers=["pydantic-ai"],
    ),
    _time_row(
        "token-delay",
        "from a token's emission to its HTTP reader, p50",
        "µs",
        dict.fromkeys(("tokens-1", "tokens-50"), _NO_SLOWER),
        how=token_measures.delay_of_tokens,
    ),
    _time_row(
        "first-token",
        "from the emission of a turn's first token to its HTTP reader, p50",
        "µs",
        {"tokens-1": _NO_SLOWER},
        how=token_measures.delay_of_first_token,
    ),
    Row(
        "cpu-large-steps",
        f"CPU of a job of {STEPS} steps with 100 kB of arguments each, beside release {LATEST}",
        "µs",
        LESS,
        ("zmqagents-large-steps", f"zmqagents-large-steps-{LATEST}"),
        job_measures.cpu_per_job,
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
        f"response to an AG-UI turn at {chat_measures.LONG_MESSAGES // 2:,} turns, beside release {LATEST}",
        f"x that at {chat_measures.SHORT_THREAD_TURNS}",
        LESS,
        ("ag-ui-page", f"ag-ui-page-{LATEST}"),
        chat_measures.page_download,
        goals=(Goal("ag-ui-page", "", must=2),),
        most_rounds=1,
    ),
    Row(
        "turn-trips",
        "round trips to PostgreSQL for a turn over HTTP without tools, p50",
        "trips",
        LESS,
        ("turns-counted", f"turns-counted-{LATEST}"),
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
    Row(
        "store-calls",
        f"persisted calls in one process, beside release {LATEST}; the servers don't flush",
        "calls/s",
        MORE,
        tuple(name + suffix for name in STORES for suffix in ("", f"-{LATEST}")),
        how_alone=stores.calls,
        goals=tuple(Goal(name, f"{name}-{LATEST}", must=0.95, aim=1.0) for name in STORES),
    ),
    *(
        Row(
            f"plain-{what}",
            f"{what} of agents that use no durable work, though there is a store, beside release {LATEST}",
            f"{what}/CPU s",
            MORE,
            ("store-sqlite", f"store-sqlite-{LATEST}"),
            how_alone=measure,
            goals=(Goal("store-sqlite", f"store-sqlite-{LATEST}", must=0.95, aim=1.0),),
        )
        for what, measure in (("calls", stores.plain_calls), ("events", stores.plain_events))
    ),
)
