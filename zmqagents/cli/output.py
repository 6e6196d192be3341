"""The output of commands: tables for people, aligned text for pipes, JSON for programs.

Control characters in texts from other processes are escaped, so that a label can't control the terminal.
"""

from __future__ import annotations

import json
import sys
import textwrap
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from typing import Any

import typer

from zmqagents._secrets import redacted
from zmqagents._text import printable

# Only these columns are wrapped, between words. Any other cell may be an id that the next command needs.
_PROSE_HEADINGS = frozenset({"AGENTS", "DETAIL", "LAST ERROR", "NOTE", "REQUEST", "SEEN", "WHAT TO DO"})
MIN_PROSE_CHARS = 22
BORDER_CHARS = 3  # of each column
INDENT = "    "


def print_json(document: Any) -> None:
    """Print a JSON document. Nothing else is written to the standard output."""
    typer.echo(json.dumps(document, indent=2))


def print_table(headings: Sequence[str], rows: Sequence[Sequence[str]], *, needs_labels: bool = True) -> None:
    """Print a table: in aligned columns to a pipe, with lines on a terminal, and as records if that is too narrow.

    A record repeats the headings if its values ``needs_labels``.
    """
    shown = [[printable(cell) for cell in row] for row in rows]
    if sys.stdout.isatty():
        _draw(headings, shown, needs_labels=needs_labels)
        return
    lines = [list(headings), *shown]
    widths = [max(len(line[column]) for line in lines) for column in range(len(headings))]
    for line in lines:
        typer.echo("  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip())


def format_duration(seconds: float) -> str:
    """Format a duration in the largest unit that leaves about two digits."""
    for unit, unit_s in (("d", 86_400), ("h", 3_600), ("min", 60)):
        if seconds >= 2 * unit_s:
            return f"{seconds / unit_s:.{seconds < 10 * unit_s:d}f} {unit}".replace(".0 ", " ")
    return f"{seconds * 1_000:.0f} ms" if seconds < 0.9995 else f"{seconds:.{seconds < 10:d}f} s"


def format_time(iso_time: str) -> str:
    """Format an ISO 8601 time as local time, to the second."""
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


def _draw(headings: Sequence[str], rows: Sequence[Sequence[str]], *, needs_labels: bool) -> None:
    from rich.cells import cell_len  # noqa: PLC0415 - only where there is a terminal to draw on
    from rich.console import Console  # noqa: PLC0415
    from rich.table import Table  # noqa: PLC0415
    from rich.text import Text  # noqa: PLC0415

    console = Console()
    columns = list(zip(headings, *rows, strict=True))
    wanted = [max(map(cell_len, column)) for column in columns]
    widths = list(wanted)
    for index, column in enumerate(columns):
        if column[0] in _PROSE_HEADINGS:
            longest_word = max(cell_len(word) for cell in column for word in cell.split())
            widths[index] = min(wanted[index], max(longest_word, MIN_PROSE_CHARS))
    free_chars = console.width - sum(widths) - BORDER_CHARS * len(widths) - 1
    if free_chars < 0:
        for row in rows:
            typer.echo("\n".join(_record(headings, row, console.width, needs_labels=needs_labels)))
        return
    wrapped = [index for index in range(len(widths)) if widths[index] < wanted[index]]
    for done, index in enumerate(sorted(wrapped, key=lambda position: wanted[position] - widths[position])):
        added = min(wanted[index] - widths[index], free_chars // (len(wrapped) - done))
        widths[index] += added
        free_chars -= added
    table = Table()
    for heading, width in zip(headings, widths, strict=True):
        table.add_column(heading, width=width)
    for row in rows:
        table.add_row(*map(Text, row))
    console.print(table)


def _record(headings: Sequence[str], row: Sequence[str], width: int, *, needs_labels: bool) -> list[str]:
    """Format a row as the lines of a record. The terminal itself wraps an overlong id, so it can still be copied."""
    lines: list[str] = []
    used = width
    for heading, value in zip(headings, row, strict=True):
        if value in ("", "-"):
            continue
        label = f"{heading} " if heading and needs_labels else ""
        length = len(label + value)
        if used + 2 + length <= width:
            lines[-1] += f"  {typer.style(label, dim=True)}{value}"
            used += 2 + length
            continue
        indent = INDENT if lines else ""
        first = value
        rest: list[str] = []
        if heading in _PROSE_HEADINGS and value.strip():
            prose_chars = max(width - len(INDENT + label), MIN_PROSE_CHARS)
            first, *rest = textwrap.wrap(value, prose_chars, break_long_words=False, break_on_hyphens=False)
        lines.append(f"{indent}{typer.style(label, dim=True)}{first}")
        lines += (INDENT + " " * len(label) + line for line in rest)
        used = width if rest else len(indent + label + first)
    return lines
