"""Counts the function calls that a message costs. Unlike its CPU time, that depends little on the machine's load.

A count covers the event loop's thread in every process, and includes built-in functions.
"""

from __future__ import annotations

from .measures import EVENTS_TIMEOUT_S, IN_FLIGHT, TEXT_SIZE, Sample
from .stages import Stage

EVENTS = 4_000


async def of_calls(stage: Stage, seconds: float) -> Sample:
    """Function calls for each call or job, one at a time, so that batches can't vary with the speed."""
    await _begin(stage)
    got = await stage.caller.ask("sequential", size=TEXT_SIZE, seconds=seconds)
    messages = got["calls"] + 1  # a load starts with a call that it checks
    return Sample(await _end(stage) / messages, {})


async def of_events(stage: Stage, _seconds: float) -> Sample:
    """Function calls for each delivered event."""
    await _begin(stage)
    got = await stage.deliver(EVENTS, IN_FLIGHT, EVENTS_TIMEOUT_S)
    return Sample(await _end(stage) / got["received"], {})


async def _begin(stage: Stage) -> None:
    for side in stage.measured:
        await side.ask("begin_counting")


async def _end(stage: Stage) -> int:
    return int(sum([await side.ask("end_counting") for side in stage.measured]))
