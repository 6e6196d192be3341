"""How turns on PostgreSQL are measured: those of a long conversation, and those with many tool calls.

CPU time includes the database's.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from .measures import Sample
from .stages import Stage

MEASURED_TURNS = 20  # of a round; their mean includes the snapshots that only some turns write
CALLS = 25
APPROVALS = 24
QUICK_LENGTH = 50  # long enough for a history to be inserted
HISTORY_TIMEOUT_S = 1_800.0


class _Cost(NamedTuple):
    cpu_ms: float
    wal_bytes: int
    database_ms: float


async def _cost_of(stage: Stage, command: str, **arguments: Any) -> _Cost:
    [database] = stage.hosts
    before_bytes = await database.ask("wal_bytes")
    own_s, database_s = await stage.caller.ask("cpu_s"), await database.ask("cpu_s")
    await stage.caller.ask(command, HISTORY_TIMEOUT_S, **arguments)
    own_s, database_s = await stage.caller.ask("cpu_s") - own_s, await database.ask("cpu_s") - database_s
    return _Cost((own_s + database_s) * 1e3, await database.ask("wal_bytes") - before_bytes, database_s * 1e3)


def _scaled(calls: int, seconds: float) -> int:
    """Return that number of calls, or fewer in a quick run."""
    return calls if seconds >= 1 else calls // 10


async def have_history(length: int, stage: Stage, seconds: float) -> None:
    """Give the conversation about that many turns. The rounds share it until they have lengthened it by a fifth."""
    earlier = (length if seconds >= 1 else min(length, QUICK_LENGTH)) - MEASURED_TURNS // 2
    await stage.caller.ask("have_history", HISTORY_TIMEOUT_S, least=earlier, most=earlier + earlier // 5)


async def cost_per_turn(length: int, stage: Stage, seconds: float) -> Sample:
    """Milliseconds of CPU time for a turn around that length, and its write-ahead log."""
    await have_history(length, stage, seconds)
    cost = await _cost_of(stage, "take_turns", count=MEASURED_TURNS)
    return Sample(cost.cpu_ms / MEASURED_TURNS, {"kB of WAL": cost.wal_bytes / MEASURED_TURNS / 1e3})


async def cpu_of_calls(stage: Stage, seconds: float) -> Sample:
    """Milliseconds of CPU time for a turn with many tool calls."""
    cost = await _cost_of(stage, "read_pages", calls=_scaled(CALLS, seconds))
    return Sample(cost.cpu_ms, {"in the database": cost.database_ms, "MB of WAL": cost.wal_bytes / 1e6})


async def cpu_of_approvals(stage: Stage, seconds: float) -> Sample:
    """Milliseconds of CPU time from a message to its answer, with an approval before each call."""
    before_s = await stage.cpu_s()
    await stage.caller.ask("approve_pages", HISTORY_TIMEOUT_S, calls=_scaled(APPROVALS, seconds))
    return Sample((await stage.cpu_s() - before_s) * 1e3, {})
