"""The workloads that compare this tree with earlier releases."""

from __future__ import annotations

from typing import Any

from . import chat_measures, job_measures, measures, step_measures, stores
from .contenders import JOB_QUEUES, LATEST, RELEASES, STEP_RUNNERS, STEPS, STORES
from .measures import IN_FLIGHT
from .results import Better, Goal
from .row import Row

MORE, LESS = Better.MORE, Better.LESS


def _beside_latest(
    name: str, title: str, unit: str, better: Better, own: tuple[str, ...], *, margin: float = 0.05, **measuring: Any
) -> Row:
    """A row in which each contender may be worse than in the latest release by at most this margin."""
    must = 1 - margin if better is MORE else 1 + margin
    return Row(
        name,
        f"{title}, beside release {LATEST}",
        unit,
        better,
        tuple(one + suffix for one in own for suffix in ("", f"-{LATEST}")),
        goals=tuple(Goal(one, f"{one}-{LATEST}", must=must, aim=1.0) for one in own),
        **measuring,
    )


RELEASE_ROWS = (
    _beside_latest(
        "latest-calls", f"calls, {IN_FLIGHT} in flight", "calls/s", MORE, ("zmqagents",), how=measures.calls
    ),
    _beside_latest(
        "latest-events",
        "events to 4 processes, none lost",
        "delivered/s",
        MORE,
        ("zmqagents",),
        how=measures.publish,
        prepare=measures.prepare_publish,
    ),
    _beside_latest("latest-jobs", f"jobs, {IN_FLIGHT} in flight", "jobs/s", MORE, JOB_QUEUES, how=job_measures.jobs),
    _beside_latest(
        "latest-steps",
        f"CPU of a step, in jobs of 100 on SQLite and of {STEPS} on PostgreSQL",
        "µs",
        LESS,
        STEP_RUNNERS,
        margin=0.1,
        how=step_measures.cpu_per_step,
    ),
    _beside_latest(
        "latest-turn",
        "CPU of a submitted turn, p50",
        "µs",
        LESS,
        ("zmqagents-hosted",),
        how=chat_measures.submitted_turn,
    ),
    Row(
        "store-calls",
        "persisted calls in one process, beside release 0.1.0; the servers don't flush",
        "calls/s",
        MORE,
        tuple(name + suffix for name in STORES for suffix in ("", "-0.1.0")),
        how_alone=stores.calls,
        goals=tuple(Goal(name, f"{name}-0.1.0", must=0.9, aim=1.5) for name in STORES),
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
