"""``zmqagents top``: a cluster's statistics in the terminal, refreshed every second."""

from __future__ import annotations

import asyncio
import sys
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from msgspec import to_builtins
from rich.cells import cell_len, chop_cells
from rich.console import Console, Group
from rich.live import Live
from rich.text import Text

from zmqagents._text import common_prefix_length, counted, printable
from zmqagents.admin.hosts import describe_lags
from zmqagents.admin.monitor import (
    ClusterMonitor,
    ClusterSummary,
    HandlerSummary,
    ProcessSummary,
    QueueSummary,
    TypeSummary,
)
from zmqagents.cli.output import print_json, print_note, print_table
from zmqagents.cli.peers import settled_peers
from zmqagents.cli.target import Target
from zmqagents.folder import folder_advice
from zmqagents.runtime.api.client import ZmqAgentRuntime
from zmqagents.runtime.api.monitoring import CANCELLED

PERIOD_S = 1.0
OTHER_COLUMNS_CHARS = 56  # what the columns beside a process name need
MIN_NAME_CHARS = 12
MAX_CELL_CHARS = 18
MAX_NOTES = 4


class _Section(NamedTuple):
    """A table: its headings, and its rows. The first column takes the remaining width."""

    headings: tuple[str, ...]
    rows: list[tuple[str, ...]]


async def show_top(target: Target, *, wait_s: float, as_json: bool) -> None:
    """Show the cluster until Ctrl-C; with ``as_json``, or where there is no terminal, once."""
    async with ZmqAgentRuntime(**target.guest_settings()) as runtime:
        await settled_peers(runtime, wait_s)
        monitor = ClusterMonitor(runtime)
        await monitor.poll()
        if as_json or not sys.stdout.isatty():
            await asyncio.sleep(PERIOD_S)  # a rate needs two samples
            summary = await monitor.poll()
            _print(summary, runtime.config.cluster, as_json=as_json)
            if not summary.processes and not as_json and (advice := folder_advice(runtime.config)):
                print_note(advice)
            return
        with Live(Text("connecting..."), console=Console(), screen=True, auto_refresh=False) as live:
            while True:
                summary = await monitor.poll()
                live.update(_render(summary, runtime.config.cluster, *live.console.size), refresh=True)
                await asyncio.sleep(PERIOD_S)


def _print(summary: ClusterSummary, cluster: str, *, as_json: bool) -> None:
    if as_json:
        print_json({"cluster": cluster, **to_builtins(summary)})
        return
    for section in _sections(summary, sys.maxsize):
        if section.rows:
            print_table(section.headings, section.rows)
    for note in _notes(summary):
        print_note(note)
    if not summary.processes:
        print_note(f"no processes found in cluster {cluster!r}; run `zmqagents doctor` to find out why")


def _render(summary: ClusterSummary, cluster: str, width: int, height: int) -> Group:
    """Render all sections within the terminal's height."""
    agents = sum(agent_type.agents for agent_type in summary.types)
    processes, types = counted(len(summary.processes), "process"), counted(len(summary.types), "type")
    title = f"{cluster}: {processes}, {counted(agents, 'agent')} of {types}. Ctrl-C to quit"
    sections = _sections(summary, max(width - OTHER_COLUMNS_CHARS, MIN_NAME_CHARS))
    rendered: list[Text] = [Text(printable(title), style="bold")]
    notes = _notes(summary)
    if len(notes) > MAX_NOTES:
        notes[MAX_NOTES - 1 :] = [f"and {len(notes) - MAX_NOTES + 1} more; `zmqagents top --json` has all"]
    rendered += [Text(printable(note), style="yellow", no_wrap=True, overflow="ellipsis") for note in notes]
    left = height - len(rendered) - len(sections)  # one heading each
    for index, section in enumerate(sections):
        share = max(left // (len(sections) - index), 1)
        heading, *rows = _table(section.headings, section.rows[:share], width)
        lines = rows[0] if rows else []
        for row in rows[1:]:
            if len(lines) + len(row) > share:
                break
            lines = lines + row
        left -= len(lines) + len(heading) - 1
        rendered += heading + lines
    return Group(*rendered)


def _notes(summary: ClusterSummary) -> list[str]:
    processes = summary.processes
    return [
        *(
            f"{process.process} is split from {', '.join(process.split_from)}"
            for process in processes
            if process.split_from
        ),
        *(f"{process.process} can't reach the store" for process in processes if not process.store_reachable),
        *(
            f"{queue.type} has {counted(queue.blocked, 'blocked message')}: `zmqagents jobs list` says why"
            for queue in summary.queues
            if queue.blocked
        ),
        *map(str, summary.absent),
        *(describe_lags(process.process, process.behind) for process in processes if process.behind),
    ]


def _table(headings: Sequence[str], rows: Sequence[Sequence[str]], width: int) -> list[list[Text]]:
    """Return the lines of the heading and of each row.

    A long first cell gets lines of its own, since ``inspect`` needs it whole.
    """
    cells = [[printable(cell) for cell in row] for row in (headings, *rows)]
    widths = [max(map(cell_len, column)) for column in zip(*cells, strict=True)][1:]
    widths = [
        needed if name == "ON" else min(needed, MAX_CELL_CHARS)
        for name, needed in zip(headings[1:], widths, strict=True)
    ]
    first_chars = max(width - sum(widths) - len(widths), 0)
    table = []
    for first, *others in cells:
        lines = []
        if cell_len(first) > first_chars:
            lines = [Text(part) for part in chop_cells(first, width)]
        line = Text("" if lines else first, no_wrap=True, overflow="ellipsis")
        line.align("left", first_chars)
        for cell, chars in zip(others, widths, strict=True):
            text = Text(cell, style=_style(cell), overflow="ellipsis")
            text.align("right", chars)
            line.append(" ").append(text)
        table.append([*lines, line])
    table[0][-1].stylize("reverse")
    return table


def _style(cell: str) -> str:
    if cell in ("blocked", "busy", "suspected", "unreachable", "withdrawn") or cell.endswith("Error"):
        return "bold red"
    return "yellow" if cell == "draining" else ""


def _sections(summary: ClusterSummary, name_chars: int) -> list[_Section]:
    processes = sorted(
        summary.processes, key=lambda process: (process.state != "blocked", -process.cpu, process.process)
    )
    labels = _labels({process.process for process in processes} | {call.process for call in summary.calls}, name_chars)
    queues = _Section(
        ("QUEUE", "SLOTS", "DEPTH", "OLDEST", "WAIT P50", "WAIT P99", "REFUSED", "JOBS", "JOB AGE"),
        [*map(_queue, summary.queues)],
    )
    return [
        _Section(
            ("PROCESS", "STATE", "AGENTS", "MSG/S", "RUN", "WAIT", "CPU", "MEMORY", "LAG"),
            [_process(process, labels[process.process]) for process in processes],
        ),
        _Section(
            ("AGENT TYPE", "AGENTS", "HOSTS", "MSG/S", "RUN", "WAIT", "P50", "P99", "FAILED"),
            [*map(_type, summary.types)],
        ),
        *([queues] if queues.rows else []),
        _Section(
            ("SLOW AND FAILED", "MESSAGE", "ON", "TIME", "STATUS"),
            [_call(call, labels[call.process]) for call in summary.calls],
        ),
    ]


def _labels(names: Iterable[str], chars: int) -> dict[str, str]:
    """Shorten names in the middle. Those that would then look alike lose their common prefix instead."""
    head = chars // 3
    alike: defaultdict[str, list[str]] = defaultdict(list)
    for name in names:
        alike[name if len(name) <= chars else f"{name[:head]}…{name[head + 1 - chars :]}"].append(name)
    labels = {}
    for label, group in alike.items():
        if len(group) == 1:
            labels[group[0]] = label
        else:
            start = common_prefix_length(group)
            rests = _labels([name[start:] for name in group], chars - 1) if start else {name: name for name in group}
            labels.update({name: f"…{rests[name[start:]]}" for name in group})
    return labels


def _queue(queue: QueueSummary) -> tuple[str, ...]:
    slots = f"{queue.running:,}/{queue.limit:,}" if queue.limit else "-"
    waits = map(_time, (queue.oldest_s, queue.median_wait_s, queue.p99_wait_s))
    return (
        queue.type,
        slots,
        f"{queue.depth:,}",
        *waits,
        f"{queue.refused:,}",
        f"{queue.jobs:,}",
        _time(queue.oldest_job_s),
    )


def _process(process: ProcessSummary, label: str) -> tuple[str, ...]:
    traffic = process.traffic
    counts = (
        f"{sum(process.agents.values()):,}",
        f"{traffic.per_s:,.0f}",
        f"{traffic.running:,}",
        f"{traffic.waiting:,}",
    )
    return (
        label,
        process.state,
        *counts,
        f"{process.cpu:.0%}",
        f"{process.memory_bytes >> 20:,} M",
        _time(process.lag_s),
    )


def _type(summary: TypeSummary) -> tuple[str, ...]:
    traffic = summary.traffic
    counts = (
        f"{summary.agents:,}",
        str(summary.processes),
        f"{traffic.per_s:,.0f}",
        f"{traffic.running:,}",
        f"{traffic.waiting:,}",
    )
    return (summary.type, *counts, _time(traffic.median_s), _time(traffic.p99_s), f"{summary.failure_ratio:.1%}")


def _call(call: HandlerSummary, label: str) -> tuple[str, ...]:
    error = call.run.error.partition(":")[0]
    ending = "cancelled" if error == CANCELLED else error or call.run.interruption or "ok"
    status = ending if call.run.number else "running"
    return call.run.agent, call.run.message, label, _time(call.run.taken_s), status


def _time(seconds: float) -> str:
    if not seconds:
        return "-"
    if seconds < 0.0001:
        return "<0.1 ms"
    if seconds < 0.0995:
        return f"{seconds * 1_000:.2g} ms"
    return f"{seconds:.2g} s" if seconds < 9.95 else f"{seconds:.0f} s"
