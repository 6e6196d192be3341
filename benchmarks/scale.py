"""``tools/bench scale``: what one process costs as its cluster grows, with real processes on this machine.

The expected cost of gossip follows from SPEC.md, sections 6.3 and 7: each process sends one HEARTBEAT per interval, and
reads those of the processes that it listens to. Below the overlay's threshold, those are all the others.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from statistics import mean

import psutil
from rich.console import Console
from rich.table import Table

from zmqagents import RuntimeConfig
from zmqagents.protocol.connections.idle import UNUSED_AFTER_S
from zmqagents.protocol.members.overlay import CLIQUE_MAX, Ring
from zmqagents.protocol.wire.codec import Heartbeat, encode_gossip

from . import chart, machine
from .arguments import add_outputs, positive
from .idle import CALM_S, cluster, cpu_percent, join
from .processes import Worker, Workers
from .progress import Progress
from .table import number

DEFAULT_SIZES = (2, 5, 10, 20, 40)
MOST_PROCESSES = 500
CLOSING_S = 3 * UNUSED_AFTER_S  # two proposals to close an idle connection, and a margin
AGENTS_PER_PROCESS = 10

# The goals for a hundred processes.
MOST_TIMES_TEN = 20  # their time to join, relative to that of ten
MOST_OPEN_FILES = 200
MAX_CALLS_PER_JOIN = 0.5  # the time of their first calls, relative to their time to join


@dataclass(frozen=True)
class Scale:
    """The results for a cluster of ``processes``."""

    processes: int
    start_s: float
    """From the start of all, imports done, until the last one knows everybody."""
    change_s: float
    """From a new agent type in one process until the last one knows of it."""
    gossip_bytes_per_s: float
    """Read by one idle process, mean over all: message parts, without ZMTP and TCP overhead."""
    expected_bytes_per_s: float
    """The heartbeat traffic that SPEC.md predicts."""
    link_bytes_per_s: float
    """Read by one idle process on links."""
    cpu_percent: float
    """Of one core, for one idle process, mean over all."""
    open_files: int
    """The maximum over all processes, when idle."""
    first_calls_s: float
    """For one call to each of AGENTS_PER_PROCESS new agents per process, all started at once."""
    failed_calls: int
    first_error: str
    """Of a failed call; empty if none failed."""
    open_files_after_calls: int
    """The maximum over all processes, right after those calls."""


def sizes_in(text: str) -> list[int]:
    """A type for argparse: ``2,5,10``."""
    try:
        sizes = [int(part) for part in text.split(",")]
    except ValueError:
        raise argparse.ArgumentTypeError(f"{text!r}: write numbers separated by commas") from None
    if min(sizes) < 2 or max(sizes) > MOST_PROCESSES:
        raise argparse.ArgumentTypeError(f"{text!r}: write numbers from 2 to {MOST_PROCESSES}")
    return sizes


def make_parser() -> argparse.ArgumentParser:
    """The command line of ``scale``."""
    parser = argparse.ArgumentParser(
        prog="tools/bench scale", description="Shows what one process of a cluster costs as the cluster grows."
    )
    parser.add_argument(
        "--sizes", type=sizes_in, default=list(DEFAULT_SIZES), metavar="LIST", help="default: 2,5,10,20,40"
    )
    parser.add_argument("--seconds", type=positive(float), default=5.0, metavar="S", help="at rest (default: 5)")
    parser.add_argument(
        "--callers", type=positive(int), metavar="N", help="processes that make the first calls (default: all)"
    )
    add_outputs(parser)
    return parser


def expected_bytes_per_s(processes: int, heartbeat_s: float) -> float:
    """What an idle process reads: one heartbeat per interval from each that it listens to (mean over all)."""
    size_bytes = sum(len(part) for part in encode_gossip(Heartbeat(bytes(16), 5, processes, bytes(8), 0)))
    ids, ring = [number.to_bytes(16, "big") for number in range(processes)], Ring()
    for one in ids:
        ring.add(one)
    listened_to = mean(len(ring.neighbours(own)) for own in ids)
    return listened_to * size_bytes / heartbeat_s


async def measure(workers: Workers, size: int, seconds: float, callers: int, shown: Callable[[str], None]) -> Scale:
    """One cluster, from its start to its end."""
    async with cluster(workers, size, shown) as nodes:
        shown(f"{size} processes meet")
        begun_s = time.monotonic()
        start_s = max(await join(nodes)) - begun_s
        shown("a change spreads")
        change_s = await _change(nodes)
        await asyncio.sleep(CALM_S if size <= CLIQUE_MAX else CLOSING_S)
        shown(f"{size} processes at rest")
        before = await _heard(nodes)
        used = await cpu_percent(nodes, seconds)
        after = await _heard(nodes)
        open_files = _max_open_files(nodes)
        shown("the first calls")
        first_calls_s, errors = await _first_calls(nodes[:callers], size * AGENTS_PER_PROCESS)
        open_files_after_calls = _max_open_files(nodes)
    return Scale(
        size,
        start_s,
        change_s,
        _rate("gossip_bytes", before, after),
        expected_bytes_per_s(size, RuntimeConfig().heartbeat_s),
        _rate("link_bytes", before, after),
        mean(used),
        open_files,
        first_calls_s,
        len(errors),
        errors[0] if errors else "",
        open_files_after_calls,
    )


def _max_open_files(nodes: Sequence[Worker]) -> int:
    return max(psutil.Process(node.pid).num_fds() for node in nodes)


async def _first_calls(callers: Sequence[Worker], agents: int) -> tuple[float, list[str]]:
    """Call that many new agents, an equal share from each caller. Returns the duration and the errors."""
    keys = [str(number) for number in range(agents)]
    begun_s = time.monotonic()
    errors = await asyncio.gather(
        *(caller.ask("call", keys=keys[index :: len(callers)]) for index, caller in enumerate(callers))
    )
    return time.monotonic() - begun_s, [error for some in errors for error in some]


async def _change(nodes: Sequence[Worker]) -> float:
    hearing = [asyncio.create_task(node.ask("hear_of_change")) for node in nodes[1:]]
    try:
        begun_s = await nodes[0].ask("change")
        return float(max(await asyncio.gather(*hearing)) - begun_s)
    finally:
        for task in hearing:
            task.cancel()


async def _heard(nodes: Sequence[Worker]) -> list[dict[str, float]]:
    heard: list[dict[str, float]] = await asyncio.gather(*(node.ask("heard") for node in nodes))
    return heard


def _rate(name: str, before: Sequence[dict[str, float]], after: Sequence[dict[str, float]]) -> float:
    return mean(
        (now[name] - then[name]) / (now["at_s"] - then["at_s"]) for now, then in zip(after, before, strict=True)
    )


def make_table(scales: Sequence[Scale]) -> Table:
    """A line for each size."""
    table = Table(title="A process of a cluster; bytes without ZMTP and TCP", title_justify="left")
    for heading in (
        "processes",
        "time to converge",
        "time to propagate",
        "gossip read",
        "expected (SPEC 6.3)",
        "measured / expected",
        "links, read",
        "CPU",
        "most open files",
    ):
        table.add_column(heading, justify="right")
    for scale in scales:
        table.add_row(
            str(scale.processes),
            f"{scale.start_s:.2f} s",
            f"{scale.change_s * 1000:.0f} ms",
            f"{number(scale.gossip_bytes_per_s)} B/s",
            f"{number(scale.expected_bytes_per_s)} B/s",
            f"{scale.gossip_bytes_per_s / scale.expected_bytes_per_s:.2f}",
            f"{number(scale.link_bytes_per_s)} B/s",
            f"{scale.cpu_percent:.2f} %",
            str(scale.open_files),
        )
    return table


def make_calls_table(scales: Sequence[Scale]) -> Table:
    """The first calls, a row for each size."""
    table = Table(title=f"The first calls, to {AGENTS_PER_PROCESS} new agents per process", title_justify="left")
    for heading in ("processes", "calls", "time", "time / time to converge", "failed", "most open files afterwards"):
        table.add_column(heading, justify="right")
    for scale in scales:
        table.add_row(
            str(scale.processes),
            f"{scale.processes * AGENTS_PER_PROCESS:,}",
            f"{scale.first_calls_s:.2f} s",
            f"{scale.first_calls_s / scale.start_s:.2f}",
            str(scale.failed_calls),
            str(scale.open_files_after_calls),
        )
    return table


def verdicts(scales: Sequence[Scale]) -> list[str]:
    """How a hundred processes compare with their goals; needs the sizes 10 and 100."""
    by_size = {scale.processes: scale for scale in scales}
    if not {10, 100} <= by_size.keys():
        return []
    hundred = by_size[100]
    goals = (
        ("time to join, relative to 10 processes", hundred.start_s / by_size[10].start_s, MOST_TIMES_TEN),
        ("most open files while idle", hundred.open_files, MOST_OPEN_FILES),
        ("time of the first calls, relative to joining", hundred.first_calls_s / hundred.start_s, MAX_CALLS_PER_JOIN),
        ("failed calls", hundred.failed_calls, 0),
        ("most open files after the first calls", hundred.open_files_after_calls, MOST_OPEN_FILES),
    )
    return [
        f"100 processes, {what}: {value:.3g} (at most {most}: {'met' if value <= most else 'MISSED'})"
        for what, value, most in goals
    ]


async def run(options: argparse.Namespace, console: Console, command: str, workers: Workers) -> None:
    """Measure each size and show them."""
    about = machine.describe(command)
    progress = Progress(len(options.sizes))
    scales = []
    for size in options.sizes:
        progress.step(f"{size} processes", "starting")
        scales.append(await measure(workers, size, options.seconds, options.callers or size, progress.detail))
    progress.end()
    console.print(machine.one_line(about), soft_wrap=True, highlight=False)
    console.print(make_table(scales))
    console.print(make_calls_table(scales))
    for scale in scales:
        if scale.first_error:
            console.print(f"{scale.processes} processes: {scale.first_error}", markup=False, highlight=False)
    for verdict in verdicts(scales):
        console.print(verdict, highlight=False)
    if options.json is not None:
        found = {"machine": about, "scale": [asdict(scale) for scale in scales]}
        options.json.write_text(json.dumps(found, indent=2) + "\n", encoding="utf-8")
    if options.chart is not None:
        curves: dict[str, dict[str, Sequence[float]]] = {
            "time to converge, s": {"start": [scale.start_s for scale in scales]},
            "gossip read by a process, B/s": {
                "measured": [scale.gossip_bytes_per_s for scale in scales],
                "expected": [scale.expected_bytes_per_s for scale in scales],
            },
            "CPU of a process, % of a core": {"at rest": [scale.cpu_percent for scale in scales]},
        }
        chart.draw_curves(machine.one_line(about), [scale.processes for scale in scales], curves, options.chart)
