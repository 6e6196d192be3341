"""``zmqagents top``: what the processes of a cluster do, again each second."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence
from typing import NamedTuple

from msgspec import to_builtins
from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from zmqagents._text import counted, printable
from zmqagents.admin.monitor import CallLook, ClusterWatch, Look, ProcessLook, TypeLook
from zmqagents.cli.output import print_json, print_note, print_table
from zmqagents.cli.peers import settled_peers
from zmqagents.cli.target import Target
from zmqagents.runtime.runtime import ZmqAgentRuntime
from zmqagents.runtime.telemetry.stats import BOUNDS_S

PERIOD_S = 1.0
HEADS = 6  # lines that are no rows: the title, and a heading and an empty line for each table
LATE_S = 0.2  # a lag that agents feel


class _Part(NamedTuple):
    """A table: its headings, and its rows. The first column takes what room there is."""

    headings: tuple[str, ...]
    rows: list[tuple[str, ...]]


async def show_top(target: Target, *, wait_s: float, as_json: bool) -> None:
    """Show the cluster until Ctrl-C; with ``as_json``, or where there is no terminal, once."""
    async with ZmqAgentRuntime(**target.guest_settings()) as runtime:
        await settled_peers(runtime, wait_s)
        watch = ClusterWatch(runtime)
        await watch.look()
        if as_json or not sys.stdout.isatty():
            await asyncio.sleep(PERIOD_S)  # what happens in a second takes one
            _print(await watch.look(), runtime.config.cluster, as_json=as_json)
            return
        with Live(Text("looking..."), console=Console(), screen=True, auto_refresh=False) as live:
            while True:
                look = await watch.look()
                live.update(_drawn(look, runtime.config.cluster, live.console.height), refresh=True)
                await asyncio.sleep(PERIOD_S)


def _print(look: Look, cluster: str, *, as_json: bool) -> None:
    if as_json:
        print_json({"cluster": cluster, **to_builtins(look)})
        return
    for part in _parts(look):
        if part.rows:
            print_table(part.headings, part.rows)
    if not look.processes:
        print_note(f"nobody else is in cluster {cluster!r}; `zmqagents doctor` looks for reasons")


def _drawn(look: Look, cluster: str, height: int) -> Group:
    """All of it, in as many lines as there are."""
    agents = sum(one.agents for one in look.types)
    processes, types = counted(len(look.processes), "process"), counted(len(look.types), "type")
    title = f"{cluster}: {processes}, {counted(agents, 'agent')} of {types}. Ctrl-C ends"
    parts = _parts(look)
    drawn: list[Table | Text] = [Text(printable(title), style="bold")]
    left = height - 1 - HEADS
    for place, part in enumerate(parts):
        share = max(left // (len(parts) - place), 1)
        shown = part.rows[:share]
        left -= len(shown)
        drawn.append(_table(part.headings, shown))
    return Group(*drawn)


def _table(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> Table:
    table = Table(box=None, expand=True, padding=(0, 1, 0, 0), header_style="reverse")
    first, *others = headings
    table.add_column(first, ratio=1, no_wrap=True, overflow="ellipsis")
    for heading in others:
        table.add_column(heading, justify="right", no_wrap=True, max_width=18)
    for row in rows:
        table.add_row(*(Text(printable(cell), style=_style(cell)) for cell in row))
    return table


def _style(cell: str) -> str:
    return "bold red" if cell in ("blocked", "busy", "suspected", "unreachable") or cell.endswith("Error") else ""


def _parts(look: Look) -> list[_Part]:
    processes = sorted(look.processes, key=lambda one: (one.state != "blocked", -one.cpu, one.process))
    return [
        _Part(
            ("PROCESS", "STATE", "AGENTS", "MSG/S", "RUN", "WAIT", "CPU", "MEMORY", "LAG"), [*map(_process, processes)]
        ),
        _Part(
            ("AGENT TYPE", "AGENTS", "ON", "MSG/S", "RUN", "WAIT", "MEDIAN", "99 %", "FAILED"),
            [*map(_type, look.types)],
        ),
        _Part(("SLOW AND FAILED", "MESSAGE", "ON", "TOOK", "ENDED"), [*map(_call, look.calls)]),
    ]


def _process(one: ProcessLook) -> tuple[str, ...]:
    traffic = one.traffic
    counts = f"{sum(one.agents.values()):,}", f"{traffic.per_s:,.0f}", f"{traffic.running:,}", f"{traffic.waiting:,}"
    return (one.process, one.state, *counts, f"{one.cpu:.0%}", f"{one.memory_bytes >> 20:,} M", _time(one.lag_s))


def _type(one: TypeLook) -> tuple[str, ...]:
    traffic = one.traffic
    counts = (
        f"{one.agents:,}",
        str(one.processes),
        f"{traffic.per_s:,.0f}",
        f"{traffic.running:,}",
        f"{traffic.waiting:,}",
    )
    failed = traffic.failed_per_s / traffic.per_s if traffic.per_s else 0.0
    return (one.type, *counts, _time(traffic.median_s), _time(traffic.most_s), f"{failed:.1%}")


def _call(one: CallLook) -> tuple[str, ...]:
    ended = one.run.error.partition(":")[0] or ("answered" if one.run.number else "at work")
    return one.run.agent, one.run.message, one.process, _time(one.run.taken_s), ended


def _time(seconds: float) -> str:
    if not seconds:
        return "-"
    if seconds < BOUNDS_S[0]:
        return "<0.1 ms"
    return (
        f"{seconds * 1_000:.2g} ms"
        if seconds < 0.0995
        else f"{seconds:.2g} s"
        if seconds < 9.95
        else f"{seconds:.0f} s"
    )
