"""How turns on PostgreSQL are measured: those of a long conversation, and those with many tool calls.

CPU time includes the database's.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from .measures import Sample
from .stages import Stage

MEASURED_TURNS = 20  # of a round; their mean includes the snapshots that only some turns write
AG_UI_TURNS = 3
FEW_CALLS, WINDOW_CALLS, MANY_CALLS = 25, 50, 100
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


async def cost_per_turn(length: int, stage: Stage, seconds: float, turns: int = MEASURED_TURNS) -> Sample:
    """Milliseconds of CPU time for a turn around that length, and its write-ahead log."""
    await have_history(length, stage, seconds)
    cost = await _cost_of(stage, "take_turns", count=turns)
    return Sample(cost.cpu_ms / turns, {"kB of WAL": cost.wal_bytes / turns / 1e3})


async def cpu_over_ag_ui(length: int, stage: Stage, seconds: float) -> Sample:
    """Milliseconds of CPU time for a turn around that length, from a page that has loaded the thread."""
    await have_history(length, stage, seconds)
    await stage.caller.ask("load_page")
    return Sample((await _cost_of(stage, "take_page_turns", count=AG_UI_TURNS)).cpu_ms / AG_UI_TURNS, {})


async def growth_of_bytes(work: str, stage: Stage, seconds: float) -> Sample:
    """The bytes that a turn with many calls sends to the database, as a multiple of those with few."""
    [database] = stage.hosts
    await stage.caller.ask("read_pages", work=work, calls=1)  # what only a first turn sends would flatter the ratio
    sizes_mb = {}
    for calls in (_scaled(FEW_CALLS, seconds), _scaled(MANY_CALLS, seconds)):
        before_bytes = await database.ask("sent_bytes")
        await stage.caller.ask("read_pages", HISTORY_TIMEOUT_S, work=work, calls=calls)
        sizes_mb[f"MB at {calls}"] = (await database.ask("sent_bytes") - before_bytes) / 1e6
    few_mb, many_mb = sizes_mb.values()
    return Sample(many_mb / few_mb, sizes_mb)


async def wal_of_window(stage: Stage, seconds: float) -> Sample:
    """The megabytes of write-ahead log for a turn whose graph keeps only its last messages."""
    cost = await _cost_of(stage, "read_pages", work="window", calls=_scaled(WINDOW_CALLS, seconds))
    return Sample(cost.wal_bytes / 1e6, {})


async def cpu_of_calls(work: str, calls: int, stage: Stage, seconds: float) -> Sample:
    """Milliseconds of CPU time for a turn with that many calls."""
    cost = await _cost_of(stage, "read_pages", work=work, calls=_scaled(calls, seconds))
    return Sample(cost.cpu_ms, {"in the database": cost.database_ms, "MB of WAL": cost.wal_bytes / 1e6})


async def cpu_of_approvals(stage: Stage, seconds: float) -> Sample:
    """Milliseconds of CPU time from a message to its answer, with an approval before each call."""
    before_s = await stage.cpu_s()
    await stage.caller.ask("approve_pages", HISTORY_TIMEOUT_S, calls=_scaled(APPROVALS, seconds))
    return Sample((await stage.cpu_s() - before_s) * 1e3, {})
