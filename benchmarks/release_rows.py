"""The workloads that compare this tree with earlier releases."""

from __future__ import annotations

from functools import partial
from typing import Any

from . import chat_measures, job_measures, measures, stores, token_measures
from .contenders import BASELINE, JOB_QUEUES, LATEST, RELEASES, STATEFUL_JOBS, STEPS, STORES, TURN_HOSTS
from .measures import ECHO_IN_FLIGHT, IN_FLIGHT, STEP_JOBS_IN_FLIGHT, Measure
from .results import Better, Goal
from .row import Row

MORE, LESS = Better.MORE, Better.LESS


_Goals = dict[str, tuple[float, float]]
"""Each contender's must and aim."""
_NO_SLOWER = (1.05, 1.0)


def _cpu_row(name: str, title: str, unit: str, goals: _Goals, latest: _Goals | None = None, **measuring: Any) -> Row:
    """A row of CPU time in all processes, with ``goals`` against the baseline.

    Against the latest release, the goal is to be no slower, unless ``latest`` has another.
    """
    gains = [Goal(one, f"{one}-{BASELINE}", must, aim) for one, (must, aim) in goals.items()]
    no_losses = [Goal(one, f"{one}-{LATEST}", *(latest or {}).get(one, _NO_SLOWER)) for one in goals]
    return Row(
        name,
        f"CPU of {title}, beside releases {BASELINE} and {LATEST}",
        unit,
        LESS,
        tuple(one + suffix for one in goals for suffix in ("", f"-{LATEST}", f"-{BASELINE}")),
        goals=(*no_losses, *gains),
        **measuring,
    )


def _latest_row(name: str, title: str, goals: _Goals, how: Measure, *peers: str) -> Row:
    """A row of microseconds, with ``goals`` against the latest release."""
    contenders = (*(one + suffix for one in goals for suffix in ("", f"-{LATEST}")), *peers)
    against = tuple(Goal(one, f"{one}-{LATEST}", must, aim) for one, (must, aim) in goals.items())
    return Row(name, f"{title}, beside release {LATEST}", "µs", LESS, contenders, how, goals=against)


_ON_POSTGRESQL = STATEFUL_JOBS["postgresql"]
_TOKEN_RATE = f"{token_measures.TOKENS_PER_S:,} a second"

RELEASE_ROWS = (
    _cpu_row(
        "cpu-calls",
        f"a call, {IN_FLIGHT} in flight",
        "µs",
        {"zmqagents": (1.0, 0.9)},
        how=measures.cpu_of_calls,
    ),
    _latest_row("cpu-lone-call", "CPU of a lone call", {"zmqagents": _NO_SLOWER}, measures.cpu_of_lone_calls),
    _cpu_row(
        "cpu-events",
        "each delivery of events to 4 processes",
        "µs",
        {"zmqagents": (0.9, 0.75)},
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
    _cpu_row("cpu-import", "importing the runtime", "ms", {"zmqagents-import": (1.0, 0.6)}, how=measures.cpu_of_import),
    _cpu_row(
        "cpu-jobs",
        f"a job that changes a state, {IN_FLIGHT} in flight",
        "µs",
        {_ON_POSTGRESQL: (0.65, 0.45), STATEFUL_JOBS["sqlite"]: (0.8, 0.5), STATEFUL_JOBS["redis"]: (0.8, 0.5)},
        {_ON_POSTGRESQL: (1.0, 0.9)},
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
            goals=(Goal(own, f"{own}-{LATEST}", must=must),),
        )
        for name, title, own, in_flight, must in (
            ("latest-jobs", "jobs that change a state", _ON_POSTGRESQL, IN_FLIGHT, 1.1),
            ("latest-steps", f"jobs of {STEPS} steps", "zmqagents-steps", STEP_JOBS_IN_FLIGHT, 1.0),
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
    _cpu_row("cpu-lone-job", "a lone job", "µs", {_ON_POSTGRESQL: (0.9, 0.7)}, how=measures.cpu_of_lone_calls),
    _cpu_row(
        "cpu-steps",
        f"a job of {STEPS} steps, {STEP_JOBS_IN_FLIGHT} in flight",
        "µs",
        {"zmqagents-steps": (0.8, 0.55)},
        how=partial(job_measures.cpu_per_job, in_flight=STEP_JOBS_IN_FLIGHT),
    ),
    _latest_row(
        "cpu-tokens",
        f"CPU of a token streamed over HTTP, {_TOKEN_RATE}",
        dict.fromkeys(("tokens-50", "tokens-1000"), _NO_SLOWER),
        token_measures.cpu_per_token,
    ),
    _latest_row(
        "cpu-agent-tokens",
        f"CPU of a token that Pydantic AI streams over HTTP, 50 streams, {_TOKEN_RATE}",
        {"tokens-pydantic-ai": _NO_SLOWER},
        token_measures.cpu_per_token,
        "pydantic-ai",
    ),
    _latest_row(
        "token-delay",
        "from a token's emission to its HTTP reader, p50",
        dict.fromkeys(("tokens-1", "tokens-50"), _NO_SLOWER),
        token_measures.delay_of_tokens,
    ),
    _latest_row(
        "first-token",
        "from the emission of a turn's first token to its HTTP reader, p50",
        {"tokens-1": _NO_SLOWER},
        token_measures.delay_of_first_token,
    ),
    Row(
        "cpu-large-steps",
        f"CPU of a job of {STEPS} steps with 100 kB of arguments each, beside release {LATEST}",
        "µs",
        LESS,
        ("zmqagents-large-steps", f"zmqagents-large-steps-{LATEST}"),
        job_measures.cpu_per_job,
    ),
    _cpu_row(
        "cpu-long-turn",
        f"a turn over HTTP at {chat_measures.LONG_MESSAGES:,} messages, on SQLite",
        "ms",
        dict.fromkeys(TURN_HOSTS, (0.7, 0.4)),
        how=chat_measures.long_http_turn,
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
    _cpu_row(
        "latest-turn",
        "a submitted AgentChat turn with two model calls and a tool, p50",
        "µs",
        {"zmqagents-hosted": (1.05, 1.0)},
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
            f"{what} of agents that use no durable work, though there is a store, beside earlier releases",
            f"{what}/CPU s",
            MORE,
            ("store-sqlite", *(f"store-sqlite-{old}" for old in reversed(RELEASES))),
            how_alone=measure,
            goals=tuple(Goal("store-sqlite", f"store-sqlite-{old}", must=0.95, aim=1.0) for old in reversed(RELEASES)),
        )
        for what, measure in (("calls", stores.plain_calls), ("events", stores.plain_events))
    ),
    Row(
        "release-jobs",
        f"jobs from submit to result, {IN_FLIGHT} in flight, beside release 0.2.0",
        "jobs/s",
        MORE,
        tuple(name + suffix for name in JOB_QUEUES for suffix in ("", "-0.2.0")),
        job_measures.jobs,
        goals=tuple(Goal(name, f"{name}-0.2.0", must=1.3) for name in JOB_QUEUES),
    ),
    Row(
        "submitted-turn",
        "CPU of a submitted turn with two model calls and a tool, beside release 0.2.0, p50",
        "µs",
        LESS,
        ("zmqagents-hosted", "zmqagents-hosted-0.2.0"),
        chat_measures.submitted_turn,
        goals=(Goal("zmqagents-hosted", "zmqagents-hosted-0.2.0", must=1.5, aim=1),),
    ),
)
