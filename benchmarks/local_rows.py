"""The workloads within one process, beside AutoGen's ``SingleThreadedAgentRuntime`` or the baseline."""

from __future__ import annotations

from functools import partial

from .baseline import at_baseline
from .measures import Sample
from .results import Better, Goal
from .row import Row
from .stages import Stage
from .wire import Json

OWN, AUTOGEN, BY_HAND = "script", "autogen-script", "json-sqlite3"

_NO_SLOWER_THAN_AUTOGEN = Goal(OWN, AUTOGEN, must=1, aim=0.5)


async def _cpu_us(command: str, arguments: Json, stage: Stage, seconds: float) -> Sample:
    return Sample(await stage.caller.ask(command, seconds=seconds, **arguments), {})


async def _time_of_script(stage: Stage, _seconds: float) -> Sample:
    return Sample(await stage.caller.ask("run_script"), {})


def _cpu_row(name: str, title: str, command: str, *goals: Goal, **arguments: object) -> Row:
    """Return a row that compares one command of ``peers/one_process.py`` with the references of its goals."""
    contenders = (OWN, *(goal.reference for goal in goals if goal.reference != at_baseline(OWN)))
    how = partial(_cpu_us, command, arguments)
    return Row(name, f"CPU of {title}", "µs", Better.LESS, contenders, how, goals=goals, needs_warming=False)


def _state_rows(change: str, title: str, *further_goals: Goal) -> tuple[Row, Row]:
    """Return a row for 100 kB, where the commit itself weighs more, and one for 1 MB, which has the bounds."""

    def row(size: str, size_bytes: int, *goals: Goal) -> Row:
        name = f"state-{change}-{size.replace(' ', '').lower()}"
        described = f"a call that {title} a chat of {size}, on SQLite"
        return _cpu_row(name, described, "change_state", *goals, change=change, size_bytes=size_bytes)

    small = row("100 kB", 100_000, Goal(OWN, at_baseline(OWN), aim=1))
    large = row("1 MB", 1_000_000, Goal(OWN, at_baseline(OWN), must=1.15, aim=1), *further_goals)
    return small, large


LOCAL_ROWS = (
    _cpu_row("local-call", "a local call", "call", _NO_SLOWER_THAN_AUTOGEN),
    _cpu_row("local-new-agent", "a local call that creates its agent", "call_new_agent", _NO_SLOWER_THAN_AUTOGEN),
    _cpu_row("local-chat", "a local call with a chat of 50 messages", "send_chat", _NO_SLOWER_THAN_AUTOGEN),
    _cpu_row(
        "local-logged",
        "a local call with 500 rows, logging at INFO",
        "send_logged_rows",
        _NO_SLOWER_THAN_AUTOGEN,
        count=500,
    ),
    _cpu_row("local-event", "a local event for one subscriber", "publish", _NO_SLOWER_THAN_AUTOGEN, subscribers=1),
    _cpu_row("local-fan-out", "a local event for 100 subscribers", "publish", _NO_SLOWER_THAN_AUTOGEN, subscribers=100),
    Row(
        "local-start",
        "a script that makes one local call, from its launch to its exit",
        "ms",
        Better.LESS,
        ("script-start", "autogen-start"),
        _time_of_script,
        goals=(Goal("script-start", "autogen-start", aim=1),),
    ),
)

LARGE_STATE_ROWS = (
    *_state_rows("read", "only reads"),
    *_state_rows("append", "appends a message to"),
    *_state_rows("window", "appends a message and drops the oldest of", Goal(OWN, BY_HAND, must=0.75, aim=0.45)),
    *_state_rows("rewrite", "changes every message of"),
)
