"""How tokens that are streamed over HTTP are measured."""

from __future__ import annotations

import asyncio

from .measures import Sample
from .stages import Stage
from .wire import BenchError

STREAMS = 50
TOKENS_PER_S = 1_000  # of all streams together
LOAD = f"{STREAMS} streams, {TOKENS_PER_S:,} a second"


async def cpu_per_token(stage: Stage, seconds: float) -> Sample:
    """Microseconds of CPU time for a token in all processes, while no turn starts or ends. Then all end together."""
    [model] = stage.servers
    await stage.caller.ask("open_streams", count=STREAMS)
    await model.ask("flow", every_s=STREAMS / TOKENS_PER_S)
    await asyncio.sleep(seconds / 3)  # starting all responses at once takes the worker a while

    await stage.caller.ask("delays")
    before_s = await stage.cpu_s()
    await asyncio.sleep(seconds)
    got = await stage.caller.ask("delays")
    cpu_s = await stage.cpu_s() - before_s

    await model.ask("finish")
    complete = await stage.caller.ask("ends")
    if complete < STREAMS:
        raise BenchError(f"{STREAMS - complete} of {STREAMS} streams have ended without their last event")
    details = {"tokens/s": got["tokens"] / seconds, "delay µs": got["p50_us"], "p99": got["p99_us"]}
    return Sample(cpu_s / max(got["tokens"], 1) * 1e6, details)
