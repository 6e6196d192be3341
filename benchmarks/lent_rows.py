"""The workloads that compare ``state="cluster"`` with PostgreSQL; see ``peers/lent_store.py``."""

from __future__ import annotations

import asyncio
from functools import partial

from . import job_measures
from .contenders import SEVERAL_WORKERS, STEPS, Contender
from .measures import IN_FLIGHT, TEXT_SIZE, Bench, Measure, Sample
from .results import Better, Goal
from .row import Row
from .stages import Stage, open_stage
from .wire import BenchError, Json

MORE, LESS = Better.MORE, Better.LESS
LARGE_MB = 100


async def _choose(work: str, stage: Stage, _seconds: float) -> None:
    await stage.caller.ask("choose", work=work)


async def _lone_call(stage: Stage, seconds: float) -> Sample:
    """Median latency of sequential calls, and the CPU time of each in all processes."""
    before_s = await stage.cpu_s()
    got = await stage.caller.ask("sequential", size=TEXT_SIZE, seconds=seconds)
    cpu_s = await stage.cpu_s() - before_s
    return Sample(got["p50_us"], {"p99": got["p99_us"], "CPU µs": cpu_s / (got["calls"] + 1) * 1e6})


async def _beside_busy_host(stage: Stage, seconds: float) -> Sample:
    """Median latency in milliseconds of sequential calls, while the store's host computes."""
    _, got = await asyncio.gather(
        stage.hosts[0].ask("be_busy", seconds=seconds), stage.caller.ask("sequential", size=TEXT_SIZE, seconds=seconds)
    )
    return Sample(got["p50_us"] / 1e3, {})


def _worst(probes: Json) -> dict[str, float]:
    return {"worst call, ms": probes["own-echo"]["worst_ms"], "worst persisted, ms": probes["own-kept"]["worst_ms"]}


async def _own_calls(stage: Stage, seconds: float) -> Sample:
    """Median latency in milliseconds of calls to the store's host, while a worker runs jobs at full speed."""
    await stage.gateways[0].ask("begin_probing")
    await stage.caller.ask("concurrent", size=TEXT_SIZE, in_flight=IN_FLIGHT, seconds=seconds)
    probes = await stage.gateways[0].ask("end_probing")
    return Sample(probes["own-echo"]["p50_ms"], {"persisted, ms": probes["own-kept"]["p50_ms"], **_worst(probes)})


async def _large_state(bench: Bench, contender: Contender) -> Sample:
    """Seconds to commit a large state. It has new processes, since a peak of memory can't be measured twice."""
    stage = await open_stage(bench.workers, contender)
    try:
        [host], [worker], [prober] = stage.hosts, stage.servers, stage.gateways
        before_mb = await host.ask("peak_mb"), await worker.ask("peak_mb")
        await prober.ask("begin_probing")
        committed = await worker.ask("commit", size_mb=LARGE_MB)
        probes = await prober.ask("end_probing")
        details = {"median call, ms": probes["own-echo"]["p50_ms"], **_worst(probes)}
        details["worker's MB"] = await worker.ask("peak_mb") - before_mb[1]
        details["lender's MB"] = await host.ask("peak_mb") - before_mb[0]
        loaded = await worker.ask("load")
    finally:
        await stage.close()
    if loaded["size_mb"] != LARGE_MB:
        raise BenchError(f"{contender.name}: {loaded['size_mb']:g} of {LARGE_MB} MB were loaded")
    return Sample(committed["seconds"], {"load, s": loaded["seconds"], **details})


def _row(name: str, title: str, unit: str, how: Measure, work: str, goal: Goal) -> Row:
    better = MORE if unit.endswith("/s") else LESS
    contenders = goal.subject, goal.reference
    return Row(f"lent-{name}", title, unit, better, contenders, how, partial(_choose, work), goals=(goal,))


def _goal(variant: str = "", *, must: float | None = None, aim: float) -> Goal:
    return Goal(f"lent{variant}", f"served{variant}", must=must, aim=aim)


_JOBS = f"jobs from submit to result, {IN_FLIGHT} in flight"
_STEPS = f"steps of jobs that have {STEPS} each, {IN_FLIGHT} jobs in flight"
_CALL = "sequential calls that change a state, p50"

LENT_ROWS = (
    _row("jobs", _JOBS, "jobs/s", job_measures.jobs, "job", _goal(must=0.8, aim=2)),
    _row("call", _CALL, "µs", _lone_call, "call", _goal(must=1.5, aim=0.5)),
    _row("steps", _STEPS, "steps/s", job_measures.steps, "steps", _goal(aim=1)),
    _row("busy", f"{_CALL}, while the store's host computes", "ms", _beside_busy_host, "call", _goal(aim=1)),
    _row(
        "workers",
        f"{_JOBS}, {SEVERAL_WORKERS} worker processes",
        "jobs/s",
        job_measures.jobs,
        "job",
        _goal("-several", aim=1),
    ),
    _row(
        "own-calls",
        "calls to the store's host while a worker runs jobs, p50",
        "ms",
        _own_calls,
        "job",
        _goal("-probed", aim=1),
    ),
    Row(
        "lent-100mb",
        f"a call that commits a state of {LARGE_MB} MB; calls to the lender meanwhile; growth of peak memory",
        "s",
        LESS,
        ("lent-probed",),
        how_alone=_large_state,
        most_rounds=5,
    ),
)
