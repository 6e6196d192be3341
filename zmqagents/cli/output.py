"""The output of commands: tables for people, aligned text for pipes, JSON for programs.

Control characters in texts from other processes are escaped, so that a label can't control the terminal.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from typing import Any

import typer

from zmqagents._secrets import redacted
from zmqagents._text import printable


def print_json(document: Any) -> None:
    """Print a JSON document. Nothing else is written to the standard output."""
    typer.echo(json.dumps(document, indent=2))


def print_table(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Print a table: with lines on a terminal, else in aligned columns."""
    shown = [[printable(cell) for cell in row] for row in rows]
    if sys.stdout.isatty():
        _draw(headings, shown)
        return
    lines = [list(headings), *shown]
    widths = [max(len(line[column]) for line in lines) for column in range(len(headings))]
    for line in lines:
        typer.echo("  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip())


def format_duration(seconds: float) -> str:
    """In the largest unit that leaves two digits or so."""
    for unit, unit_s in (("d", 86_400), ("h", 3_600), ("min", 60)):
        if seconds >= 2 * unit_s:
            return f"{seconds / unit_s:.{seconds < 10 * unit_s:d}f} {unit}".replace(".0 ", " ")
    return f"{seconds * 1_000:.0f} ms" if seconds < 0.9995 else f"{seconds:.{seconds < 10:d}f} s"


def format_time(iso_time: str) -> str:
    """A time in ISO 8601 as local time, to the second."""
    return datetime.fromisoformat(iso_time).astimezone().strftime("%Y-%m-%d %H:%M:%S")


def print_note(text: str) -> None:
    """Print a line for people to the standard error."""
    typer.echo(printable(redacted(text), lines=True), err=True)


@contextmanager
def progress(done: str, *, shown: bool = True) -> Iterator[Callable[[int], None]]:
    """Show a progress counter on the standard error, if that is a terminal. Yields the function that advances it.

    ``done`` is the counter's label, such as "exported".
    """
    if not (shown and sys.stderr.isatty()):
        yield lambda _: None
        return
    from rich.console import Console  # noqa: PLC0415 - as below
    from rich.progress import Progress, SpinnerColumn, TextColumn  # noqa: PLC0415

    columns = SpinnerColumn(), TextColumn(f"{done} {{task.completed:,}}")
    # Otherwise Rich would redirect the standard output to its own console, the standard error.
    with Progress(*columns, console=Console(stderr=True), transient=True, redirect_stdout=False) as display:
        task = display.add_task("", total=None)
        yield lambda count: display.advance(task, count)


def _draw(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    from rich.console import Console  # noqa: PLC0415 - only where there is a terminal to draw on
    from rich.table import Table  # noqa: PLC0415
    from rich.text import Text  # noqa: PLC0415

    table = Table(*headings)
    for row in rows:
        table.add_row(*map(Text, row))
    Console().print(table)
