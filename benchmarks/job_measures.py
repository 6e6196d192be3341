"""How durable work is measured."""

from __future__ import annotations

import asyncio
import time

from .contenders import Contender
from .measures import IN_FLIGHT, TEXT_SIZE, Bench, Sample
from .stages import Stage, open_stage
from .wire import BenchError, Json

PROBE_EVERY_S = 0.005
PROBES_PER_SAMPLE = 20
BURST_MEASUREMENTS = 3  # a burst is watched for this many times --seconds; "handled" says how far it got
BURST_TIMEOUT_S = 120.0


async def jobs(stage: Stage, seconds: float, in_flight: int = IN_FLIGHT) -> Sample:
    """Jobs a second from submit to result, and the CPU time of each in all processes."""
    before_s = await stage.cpu_s()
    got = await stage.caller.ask("concurrent", size=TEXT_SIZE, in_flight=in_flight, seconds=seconds)
    cpu_s = await stage.cpu_s() - before_s
    return Sample(got["calls"] / got["seconds"], {"CPU µs": cpu_s / got["calls"] * 1e6})


async def cpu_per_job(stage: Stage, seconds: float, in_flight: int = IN_FLIGHT) -> Sample:
    """Microseconds of CPU time for a job in all processes."""
    rate = await jobs(stage, seconds, in_flight)
    return Sample(rate.details["CPU µs"], {"jobs/s": rate.value})


async def time_per_job(stage: Stage, seconds: float, in_flight: int) -> Sample:
    """Mean milliseconds from a job's submit to its result."""
    rate = await jobs(stage, seconds, in_flight)
    return Sample(in_flight / rate.value * 1e3, rate.details)


async def purge_beside_work(bench: Bench, contender: Contender) -> Sample:
    """The rate at which expired jobs are purged, divided by that at which the same worker runs new ones."""
    stage = await open_stage(bench.workers, contender)
    try:
        url = stage.address["direct_store"]
        got = await stage.caller.ask("purge_beside_work", url=url, in_flight=IN_FLIGHT, seconds=bench.settings.seconds)
    finally:
        await stage.close()
    return Sample(got["purged/s"] / got["run/s"], got)


async def due_at_once(bench: Bench, contender: Contender) -> Sample:
    """Milliseconds of the slowest unrelated call while a host works off its reminders, and the memory that takes."""
    count = bench.settings.agents
    stage = await open_stage(bench.workers, contender)
    try:
        agents = contender.options.get("agents", count)
        await stage.caller.ask("fill", url=stage.address["store"], count=count, agents=agents)
        await stage.caller.ask("probe")
        [server] = stage.servers
        first = await server.ask("progress")
        await server.ask("begin_burst")
        return await _probe_burst(stage, first, count, BURST_MEASUREMENTS * bench.settings.seconds)
    finally:
        await stage.close()


async def become_due(bench: Bench, contender: Contender) -> Sample:
    """The same for reminders that become due on a running host, each for its own agent, until all are handled."""
    count = bench.settings.agents // 10
    stage = await open_stage(bench.workers, contender)
    try:
        [server] = stage.servers
        await server.ask("begin_burst")
        await stage.caller.ask("probe")
        await stage.caller.ask("remind_all", count=count)
        sample = await _probe_burst(stage, await server.ask("progress"), count, BURST_TIMEOUT_S)
    finally:
        await stage.close()
    if sample.details["handled"] != count:
        raise BenchError(f"{sample.details['handled']:,} of {count:,} reminders were handled")
    return sample


async def drain_backlog(bench: Bench, contender: Contender) -> Sample:
    """Due reminders that a new host handles for each round trip to its store, beside unrelated calls."""
    count = bench.settings.agents // 10
    stage = await open_stage(bench.workers, contender)
    try:
        [database], [server] = stage.hosts, stage.servers
        await stage.caller.ask("fill", url=stage.address["direct_store"], count=count, agents=count)
        await stage.caller.ask("probe")
        first = await server.ask("progress")
        trips_before = await database.ask("round_trips")
        begun_s = time.monotonic()
        await server.ask("begin_burst")
        probed = await _probe_burst(stage, first, count, BURST_TIMEOUT_S, probes_per_sample=1)
        took_s = time.monotonic() - begun_s
        trips = await database.ask("round_trips") - trips_before
    finally:
        await stage.close()
    handled = probed.details["handled"]
    return Sample(handled / trips, {"reminders/s": handled / took_s, "slowest call, ms": probed.value})


async def _probe_burst(
    stage: Stage, first: Json, count: int, within_s: float, *, probes_per_sample: int = PROBES_PER_SAMPLE
) -> Sample:
    """Make unrelated calls until that many reminders are handled. ``first`` is the host's progress before them."""
    [server] = stage.servers
    samples, slowest_ms = [first], 0.0
    until_s = time.monotonic() + within_s
    while samples[-1]["handled"] < count and time.monotonic() < until_s:
        for _ in range(probes_per_sample):
            slowest_ms = max(slowest_ms, await stage.caller.ask("probe"))
            await asyncio.sleep(PROBE_EVERY_S)
        samples.append(await server.ask("progress"))
    last = samples[-1]
    extra_mb = (max(sample["bytes"] for sample in samples) - first["bytes"]) / 1e6
    cpu_us = (last["cpu_s"] - first["cpu_s"]) / max(last["handled"], 1) * 1e6
    return Sample(slowest_ms, {"extra MB": extra_mb, "handled": last["handled"], "CPU µs": cpu_us})
