"""The output of commands: tables for people, aligned text for pipes, JSON for programs.

Control characters in texts from other processes are escaped, so that a label can't control the terminal.
"""

from __future__ import annotations

import json
import re
import sys
import textwrap
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from itertools import zip_longest
from typing import Any

import typer

from zmqagents._secrets import redacted
from zmqagents._text import printable

# Only these columns are wrapped, between words. Any other cell may be an id that the next command needs.
_PROSE_HEADINGS = frozenset({"AGENTS", "DETAIL", "LAST ERROR", "NOTE", "REQUEST", "SEEN", "WHAT TO DO"})
MIN_PROSE_CHARS = 22
BORDER_CHARS = 3  # of each column
GAP = "  "  # between columns without borders
INDENT = "    "
_ENCODED_FILE = re.compile(r"[A-Za-z0-9+/_=-]{2000,}")  # Base64 that would fill a screen
SHOWN_FILE_CHARS = 40


def print_json(document: Any) -> None:
    """Print a JSON document. Nothing else is written to the standard output."""
    typer.echo(json.dumps(document, indent=2))


def print_table(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Print a table: in aligned columns to a pipe, with lines on a terminal, and folded if that is too narrow."""
    shown = [[printable(cell) for cell in row] for row in rows]
    if sys.stdout.isatty():
        _draw(headings, shown)
        return
    lines = [list(headings), *shown]
    widths = [max(len(line[column]) for line in lines) for column in range(len(headings))]
    for line in lines:
        typer.echo(GAP.join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip())


def format_payload(text: str) -> str:
    """Abridge the encoded files in a text for a terminal. A pipe gets all of it."""
    if not sys.stdout.isatty():
        return text
    return _ENCODED_FILE.sub(_abridged_file, text)


def _abridged_file(found: re.Match[str]) -> str:
    encoded = found[0]
    return f"{encoded[:SHOWN_FILE_CHARS]}... ({len(encoded):,} characters; see --json)"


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


@dataclass
class _Column:
    """A column of a table on a terminal."""

    cells: Sequence[str]
    """The heading, and then each row's cell."""
    width: int
    unwrapped_width: int

    @classmethod
    def narrowest(cls, cells: Sequence[str]) -> _Column:
        """Return a column that is as narrow as its cells allow."""
        from rich.cells import cell_len  # noqa: PLC0415 - only where there is a terminal to draw on

        width = unwrapped_width = max(map(cell_len, cells))
        if cells[0] in _PROSE_HEADINGS:
            longest_word = max(cell_len(word) for cell in cells for word in cell.split())
            width = min(width, max(longest_word, MIN_PROSE_CHARS))
        return cls(cells, width, unwrapped_width)

    @property
    def missing_chars(self) -> int:
        """How much wider it would have to be to wrap nothing."""
        return self.unwrapped_width - self.width

    def lines_of(self, row: int) -> list[str]:
        """Return the lines of one cell."""
        if not self.missing_chars:
            return [self.cells[row]]
        return textwrap.wrap(self.cells[row], self.width, break_long_words=False, break_on_hyphens=False)

    def padded(self, line: str) -> str:
        """Return a cell's line, filled up to the column's width."""
        from rich.cells import cell_len  # noqa: PLC0415

        return line + " " * (self.width - cell_len(line))


def _draw(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    from rich.console import Console  # noqa: PLC0415
    from rich.table import Table  # noqa: PLC0415
    from rich.text import Text  # noqa: PLC0415

    console = Console()
    columns = [_Column.narrowest(cells) for cells in zip(headings, *rows, strict=True)]
    free_chars = console.width - sum(column.width + BORDER_CHARS for column in columns) - 1
    if free_chars < 0:
        groups = _fold(columns, console.width)
        for number in range(1 + len(rows)):
            for line in _folded_lines(groups, number):
                typer.secho(line, bold=number == 0)
        return
    _widen(columns, free_chars)
    table = Table()
    for heading, column in zip(headings, columns, strict=True):
        table.add_column(heading, width=column.width)
    for row in rows:
        table.add_row(*map(Text, row))
    console.print(table)


def _widen(columns: Sequence[_Column], free_chars: int) -> None:
    """Divide the free space among the columns that wrap."""
    by_need = sorted(columns, key=lambda column: column.missing_chars)
    for done, column in enumerate(by_need):
        added = min(column.missing_chars, free_chars // (len(columns) - done))
        column.width += added
        free_chars -= added


def _fold(columns: Sequence[_Column], width: int) -> list[list[_Column]]:
    """Divide the columns into groups that each fit a line.

    An overlong id gets its own line. The terminal itself wraps that, so the id can still be copied.
    """
    groups: list[list[_Column]] = []
    remaining = list(columns)
    while remaining:
        group = [remaining.pop(0)]
        free_chars = width - group[0].width
        if groups:
            free_chars -= len(INDENT)
        while remaining and len(GAP) + remaining[0].width <= free_chars:
            group.append(remaining.pop(0))
            free_chars -= len(GAP) + group[-1].width
        _widen(group, max(free_chars, 0))
        groups.append(group)
    return groups


def _folded_lines(groups: Sequence[Sequence[_Column]], row: int) -> Iterator[str]:
    """Yield the lines of one row, except those without a value. Row 0 has the headings."""
    indent = ""
    for group in groups:
        cells = [column.lines_of(row) for column in group]
        for texts in zip_longest(*cells, fillvalue=""):
            line = GAP.join(column.padded(text) for column, text in zip(group, texts, strict=True))
            if line.strip("- "):
                yield indent + line.rstrip()
        indent = INDENT
