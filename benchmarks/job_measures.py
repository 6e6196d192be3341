"""How durable work is measured."""

from __future__ import annotations

from .contenders import STEPS
from .measures import IN_FLIGHT, TEXT_SIZE, Sample
from .stages import Stage


async def jobs(stage: Stage, seconds: float, in_flight: int = IN_FLIGHT) -> Sample:
    """Jobs a second from submit to result, and the CPU time of each in all processes."""
    before_s = await stage.cpu_s()
    got = await stage.caller.ask("concurrent", size=TEXT_SIZE, in_flight=in_flight, seconds=seconds)
    cpu_s = await stage.cpu_s() - before_s
    return Sample(got["calls"] / got["seconds"], {"CPU µs": cpu_s / got["calls"] * 1e6})


async def cpu_per_job(stage: Stage, seconds: float, in_flight: int) -> Sample:
    """Microseconds of CPU time for a job in all processes."""
    rate = await jobs(stage, seconds, in_flight)
    return Sample(rate.details["CPU µs"], {"jobs/s": rate.value})


async def steps(stage: Stage, seconds: float) -> Sample:
    """Steps a second, and the CPU time of each in all processes."""
    rate = await jobs(stage, seconds)
    return Sample(rate.value * STEPS, {"CPU µs": rate.details["CPU µs"] / STEPS})
