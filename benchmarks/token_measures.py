"""How tokens that are streamed over HTTP are measured."""

from __future__ import annotations

import asyncio
import statistics
import time

from .contenders import Contender
from .measures import Bench, Sample
from .stages import Stage, open_stage
from .wire import BenchError

TOKENS_PER_S = 1_000  # of all streams together
MIN_PAUSE_S = 0.05  # the mean between two tokens of one stream
COLLECTIONS = 5
QUICK_STREAMS = 20  # opening a thousand takes seconds, which a quick run doesn't spend


async def cpu_per_token(stage: Stage, seconds: float) -> Sample:
    """Microseconds of CPU time for a token in all processes, while no turn starts or ends. Then all end together."""
    [model] = stage.servers
    count = stage.contender.options["streams"]
    if seconds < 1:
        count = min(count, QUICK_STREAMS)
    await stage.caller.ask("open_streams", count=count)
    await model.ask("flow", every_s=max(count / TOKENS_PER_S, MIN_PAUSE_S))
    await asyncio.sleep(seconds / 3)  # starting all responses at once takes the worker a while

    await stage.caller.ask("delays")
    before_s = await stage.cpu_s()
    await asyncio.sleep(seconds)
    got = await stage.caller.ask("delays")
    cpu_s = await stage.cpu_s() - before_s

    await _finish(stage, count)
    details = {"tokens/s": got["tokens"] / seconds, "delay µs": got["p50_us"], "p99": got["p99_us"]}
    return Sample(cpu_s / max(got["tokens"], 1) * 1e6, details)


async def full_collection(bench: Bench, contender: Contender) -> Sample:
    """Median milliseconds of a full garbage collection in a new worker, whose only conversations have open turns."""
    count = contender.options["streams"]
    stage = await open_stage(bench.workers, contender)
    try:
        await stage.caller.ask("open_streams", count=count)
        pauses_ms = [await stage.servers[0].ask("collect") for _ in range(COLLECTIONS)]
        await _finish(stage, count)
    finally:
        await stage.close()
    return Sample(statistics.median(pauses_ms), {})


async def delay_of_tokens(stage: Stage, seconds: float) -> Sample:
    """Median microseconds from a token's emission to its reader."""
    details = (await cpu_per_token(stage, seconds)).details
    return Sample(details["delay µs"], {"p99": details["p99"]})


async def delay_of_first_token(stage: Stage, seconds: float) -> Sample:
    """The same for a token that a lone turn emits at once, while its reader is still connecting."""
    delays_us: list[float] = []
    until_s = time.monotonic() + seconds
    while not delays_us or time.monotonic() < until_s:
        await stage.caller.ask("open_streams", count=1)
        delays_us.append((await stage.caller.ask("delays"))["p50_us"])
        await _finish(stage, 1)
    return Sample(statistics.median(delays_us), {})


async def _finish(stage: Stage, count: int) -> None:
    """Raises BenchError unless each stream reports its turn's success."""
    await stage.servers[0].ask("finish")
    complete = await stage.caller.ask("ends")
    if complete < count:
        raise BenchError(f"{count - complete} of {count} streams have ended without their last event")
