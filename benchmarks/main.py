"""The command line of ./tools/bench."""

from __future__ import annotations

import argparse
import asyncio
import dataclasses
import json
import shlex
import signal
import sys
import textwrap
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import TypeAlias

from rich.console import Console

from . import baseline, chart, machine, profile, scale
from .arguments import add_outputs, names_in, positive
from .conductor import Conductor
from .contenders import CONTENDERS
from .measures import QUICK, Settings
from .processes import Workers, running
from .results import RowResult
from .rows import DEFAULT_ROWS, GROUPS, ROWS, SUBJECTS
from .table import make_table
from .wire import BenchError

EXAMPLES = """examples:
  tools/bench                                       the README's comparisons
  tools/bench --rows all                            everything, which takes long
  tools/bench --quick                               every row for a moment, to see that all works
  tools/bench --rows guards --baseline main         the hot paths, beside another commit
  tools/bench --rows costs --seconds 1              the CPU time of chats, models, formats, states and handlers
  tools/bench --rows calls,sequential --peers zmqagents,pyzmq,autogen-grpc
  tools/bench --rounds 5 --seconds 5 --json run.json --chart run.svg
  tools/bench scale --sizes 2,5,10,20,40            what one process costs as the cluster grows
  tools/bench profile                               where a call's microseconds go

The peers need: pip install '.[bench]', and: apt install nats-server redis-server postgresql.
A peer that isn't installed is shown as such. Only the files that you name are written.

exit status: 0 if everything was measured, even if a goal was missed; 1 if a measurement failed;
2 for wrong arguments; 130 after Ctrl-C
"""

Work: TypeAlias = Callable[[Workers], Awaitable[None]]

# Wide enough for the table when the output is not a terminal.
_WIDTH = 200
_HELP_WIDTH = 100
_DEFAULT_ROWS_S = 1.0  # of each measurement, as for the published figures


def _listed(heading: str, names: Iterable[str]) -> str:
    lines = textwrap.wrap(", ".join(names), _HELP_WIDTH, break_on_hyphens=False)
    return "\n  ".join([f"{heading}:", *lines])


def _epilog() -> str:
    subjects = [_listed(subject, (row.name for row in rows)) for subject, rows in SUBJECTS.items()]
    rows = "rows:\n" + textwrap.indent("\n".join(subjects), "  ")
    return "\n\n".join([_listed("default rows", DEFAULT_ROWS), rows, _listed("peers", CONTENDERS), EXAMPLES])


def make_parser() -> argparse.ArgumentParser:
    """The command line, except for ``scale`` and ``profile``."""
    parser = argparse.ArgumentParser(
        prog="tools/bench",
        description="Measures zmqagents beside its peers: the same work, each side a process of its own, rounds\n"
        "interleaved, medians shown.",
        epilog=_epilog(),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--quick", action="store_true", help="one short round, small clusters: a smoke test")
    parser.add_argument(
        "--rows",
        type=names_in([*ROWS, *GROUPS]),
        metavar="LIST",
        help="names, or guards, costs or all (default: the README's comparisons; all with --quick, --peers or --nodes)",
    )
    parser.add_argument(
        "--peers", type=names_in(list(CONTENDERS)), default=list(CONTENDERS), metavar="LIST", help="default: all"
    )
    parser.add_argument("--rounds", type=positive(int), metavar="N", help="default: 3")
    parser.add_argument(
        "--seconds",
        type=positive(float),
        metavar="S",
        help="of each measurement (default: 3; 1 in a run of the default rows)",
    )
    parser.add_argument("--nodes", type=positive(int), metavar="N", help="processes in the idle cluster (default: 20)")
    parser.add_argument(
        "--baseline",
        metavar="COMMIT",
        help=f"the hash, branch or tag to compare this tree with (default: {baseline.DEFAULT_BASELINE})",
    )
    parser.add_argument("--require-all", action="store_true", help="a peer that isn't installed is an error")
    add_outputs(parser)
    return parser


def choose_rows(options: argparse.Namespace) -> None:
    """Replace a missing ``--rows``, and each group in it, with the names of the rows."""
    concerns_other_rows = options.quick or options.nodes or options.peers != list(CONTENDERS)
    if options.rows is None and not concerns_other_rows:
        options.rows = list(DEFAULT_ROWS)
        options.seconds = options.seconds or _DEFAULT_ROWS_S
    else:
        names = (name for given in options.rows or ["all"] for name in GROUPS.get(given, [given]))
        options.rows = list(dict.fromkeys(names))


def choose_baseline(options: argparse.Namespace) -> None:
    """Replace ``--baseline`` with its commit's hash. Raises BenchError if there is none.

    The default is looked up only if a row needs it, so that the other rows run without the history.
    """
    if options.baseline is not None:
        options.baseline = baseline.resolve(options.baseline)
    elif any(ROWS[row].compares_with_baseline(peer) for row in options.rows for peer in options.peers):
        options.baseline = baseline.resolve(baseline.DEFAULT_BASELINE)


def settings_of(options: argparse.Namespace) -> Settings:
    """The default or quick settings, with the arguments applied."""
    given = {
        name: value
        for name in ("rounds", "seconds", "nodes", "baseline")
        if (value := getattr(options, name)) is not None
    }
    return dataclasses.replace(QUICK if options.quick else Settings(), **given)


def check_present(rows: Sequence[str], peers: Sequence[str]) -> None:
    """Raises BenchError, naming the missing peers and what to install."""
    wanted = [name for name in CONTENDERS if name in peers and any(name in ROWS[row].contenders for row in rows)]
    missing = [f"{name}: {why}" for name in wanted if (why := CONTENDERS[name].absent()).startswith("not installed")]
    if missing:
        raise BenchError("\n".join(["--require-all, but some peers are missing:", *missing]))


async def compare(options: argparse.Namespace, console: Console, command: str, workers: Workers) -> None:
    """Measure the rows and show them."""
    about = machine.describe(command) | {"baseline": options.baseline}
    if options.require_all:
        check_present(options.rows, options.peers)
    rows = [ROWS[name] for name in options.rows if set(ROWS[name].contenders) & set(options.peers)]
    conductor = Conductor(workers, settings_of(options), rows, options.peers)
    results = await conductor.run()
    console.print(machine.one_line(about), soft_wrap=True, highlight=False)
    console.print(make_table(results))
    write(options, about, results)
    if conductor.failures:
        raise BenchError("\n".join(["not everything could be measured:", *conductor.failures]))


def write(options: argparse.Namespace, about: dict[str, object], results: Sequence[RowResult]) -> None:
    """Write the requested files."""
    if options.json is not None:
        text = json.dumps({"machine": about, "rows": [row.to_json() for row in results]}, indent=2, ensure_ascii=False)
        options.json.write_text(text + "\n", encoding="utf-8")
    if options.chart is not None:
        chart.draw(results, machine.one_line(about), options.chart)


class _Interrupt:
    """The first signal stops the work gracefully, a second one at once."""

    def __init__(self) -> None:
        self.number = 0

    def watch(self, workers: Workers) -> None:
        """Cancel the current task on a signal."""
        task = asyncio.current_task()
        loop = asyncio.get_running_loop()

        def on_signal(number: int) -> None:
            if self.number or task is None:
                workers.kill()
            else:
                self.number = number
                task.cancel()

        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            loop.add_signal_handler(number, on_signal, number)


async def _with_workers(work: Work, interrupt: _Interrupt) -> None:
    async with running() as workers:
        interrupt.watch(workers)
        await work(workers)
    for text in workers.left_badly:
        print(f"note: {text}", file=sys.stderr)


def _work_of(arguments: Sequence[str], console: Console) -> Work:
    """The requested command. Raises SystemExit, as argparse does, for invalid arguments."""
    command = shlex.join(["tools/bench", *arguments])
    others = {"scale": scale, "profile": profile}
    name = arguments[0] if arguments else ""
    module = others.get(name)
    parser = make_parser() if module is None else module.make_parser()
    options = parser.parse_args(arguments if module is None else arguments[1:])
    if module is None:
        choose_rows(options)
        if not any(set(ROWS[row].contenders) & set(options.peers) for row in options.rows):
            parser.error("none of these peers is in one of these rows")
        try:
            choose_baseline(options)
        except BenchError as error:
            parser.error(f"--baseline: {error}")
    if options.chart is not None:
        try:
            chart.check_chart(options.chart)
        except BenchError as error:
            parser.error(str(error))
    for path in (options.json, options.chart):
        if path is not None and not path.parent.is_dir():
            parser.error(f"{path.parent} is not a directory")
    run = compare if module is None else module.run
    return lambda workers: run(options, console, command, workers)


def main(arguments: Sequence[str] | None = None) -> int:
    """The exit status."""
    console = Console()
    if not console.is_terminal:
        console = Console(width=_WIDTH)
    work = _work_of(sys.argv[1:] if arguments is None else arguments, console)
    interrupt = _Interrupt()
    try:
        asyncio.run(_with_workers(work, interrupt))
    except BenchError as error:
        print(f"\ntools/bench: {error}", file=sys.stderr)
        return 1
    except asyncio.CancelledError:
        print(f"\nEnded by {signal.Signals(interrupt.number).name}; all processes have exited.", file=sys.stderr)
        return 128 + interrupt.number
    return 0


if __name__ == "__main__":
    sys.exit(main())
