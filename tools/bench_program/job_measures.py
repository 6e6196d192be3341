"""How durable work is measured."""

from __future__ import annotations

import asyncio

from .contenders import Contender
from .measures import IN_FLIGHT, TEXT_SIZE, Bench, Sample
from .stages import Stage, open_stage

PROBE_EVERY_S = 0.005


async def jobs(stage: Stage, seconds: float) -> Sample:
    """Jobs a second from submit to result, and the CPU time of each in the worker and the caller."""
    sides = [stage.caller, *stage.servers]
    before_s = sum([await side.ask("cpu_s") for side in sides])
    got = await stage.caller.ask("concurrent", size=TEXT_SIZE, in_flight=IN_FLIGHT, seconds=seconds)
    cpu_s = sum([await side.ask("cpu_s") for side in sides]) - before_s
    return Sample(got["calls"] / got["seconds"], {"CPU µs": cpu_s / got["calls"] * 1e6})


async def due_at_once(bench: Bench, contender: Contender) -> Sample:
    """Milliseconds of the slowest unrelated call while a host works off its reminders, and the memory that takes."""
    count = bench.settings.agents
    stage = await open_stage(bench.workers, contender)
    try:
        agents = contender.options.get("agents", count)
        await stage.caller.ask("fill", url=stage.address["store"], count=count, agents=agents)
        await stage.caller.ask("probe")
        working = asyncio.create_task(stage.servers[0].ask("work_off", count=count))
        slowest_ms = 0.0
        while not working.done():
            slowest_ms = max(slowest_ms, await stage.caller.ask("probe"))
            await asyncio.sleep(PROBE_EVERY_S)
        got = await working
    finally:
        await stage.close()
    return Sample(slowest_ms, {"extra MB": got["extra_bytes"] / 1e6, "a second": count / got["seconds"]})
