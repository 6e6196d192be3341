"""``zmqagents state export`` and ``import``: states, reminders and jobs as lines of JSON.

``runtime/administration/backup.py`` has their format.
"""

from __future__ import annotations

import contextlib
import gzip
import io
import json
import re
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from pathlib import Path
from typing import IO, Any, BinaryIO, NamedTuple

import typer

from zmqagents._text import abridged, printable
from zmqagents.admin.raw import parse_agent
from zmqagents.cli.backup_file import Marks, marked, read_lines
from zmqagents.cli.output import print_json, print_note, progress
from zmqagents.cli.output_file import OutputFile
from zmqagents.cli.session import CommandError
from zmqagents.cli.store import StoreTarget
from zmqagents.runtime.api import administration
from zmqagents.state import file_of
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.reads import StoredOutcome
from zmqagents.state.records import StoredRecord

BATCH_ROWS = 500
BATCH_BYTES = 8 << 20
_INCOMPLETE = ".incomplete"


async def export_states(target: StoreTarget, prefix: str, output: str = "-") -> None:
    """Write an export to a file, or print it for "-". Raises CommandError afterwards if it lacks damaged rows."""
    damaged: list[str] = []
    async with target.opened() as (store, _):
        with _output_file(output, target) as file:
            with progress("exported", shown=file is not None or not sys.stdout.isatty()) as done:
                documents = administration.export_documents(store, prefix, damaged)
                if prefix and file is not None:
                    documents = _at_least_one(documents, damaged, prefix)
                async for line in marked(documents):
                    (file or sys.stdout).write(line)
                    done(1)
            sys.stdout.flush()
            where = ""
            if file is not None and damaged:  # it may be all that can be saved, but an earlier backup may have more
                file.save(replace=True, suffix=_INCOMPLETE)
                where = f" in {file.path}{_INCOMPLETE}"
            elif file is not None:
                file.save(replace=True)
    if damaged:
        rows = printable(", ".join(damaged))
        raise CommandError(f"the export{where} is complete except for these damaged rows: {rows}")


async def _at_least_one(
    documents: AsyncIterator[dict[str, Any]], damaged: list[str], prefix: str
) -> AsyncIterator[dict[str, Any]]:
    """Yield the documents. Raises CommandError if there is none, so that a misspelt prefix replaces no backup."""
    is_empty = True
    async for document in documents:
        is_empty = False
        yield document
    if is_empty and not damaged:
        raise CommandError(f"no agent's id starts with {prefix!r}, so no file was written")


async def export_user(target: StoreTarget, user_id: str, output: str = "-") -> None:
    """Export a copy of a user's data. Raises CommandError if there is none, since the id may be misspelt."""
    async with target.opened() as (store, name):
        with _output_file(output, target) as file:
            count = 0
            try:
                async for document in administration.export_user(store, user_id):
                    (file or sys.stdout).write(json.dumps(document) + "\n")
                    count += 1
            except (ValueError, RecursionError) as error:
                raise CommandError(f"the copy is incomplete, since the user has damaged data: {error}") from None
            if not count:
                raise CommandError(f"{name} has no data for the user {user_id!r}")
            if file is not None:
                file.save(replace=True)


@contextlib.contextmanager
def _output_file(name: str, target: StoreTarget) -> Iterator[OutputFile | None]:
    """Yield the file of ``--output``, or None for the standard output. Raises CommandError."""
    if name == "-":
        yield None
        return
    with contextlib.closing(OutputFile(name)) as file:
        database = file_of(target.url())
        if database is not None and _belongs_to(file.path, database):
            raise CommandError(f"--output {name} is a file of the store itself: name another")
        yield file


def _belongs_to(path: Path, database: Path) -> bool:
    """Return whether the path is that of an SQLite database, or of a file that the store keeps beside it."""
    base = path.with_name(re.sub("-(wal|shm|journal|lock|reserve)$", "", path.name))
    return base.exists() and base.samefile(database)


async def import_states(target: StoreTarget, path: str, *, partial: bool, max_line_chars: int, as_json: bool) -> None:
    """Import a file, and print what it held. Raises CommandError or StoreError."""
    name, counts = await load_export(target, path, partial=partial, max_line_chars=max_line_chars)
    if as_json:
        print_json({"store": name, **counts})
    else:
        typer.echo(f"imported {counts['agents']:,} agents and {counts['reminders']:,} reminders to {name}")
        if "records" in counts:
            typer.echo(f"imported {counts['records']:,} jobs, dead letters and other records")
        if "outcomes" in counts:
            typer.echo(f"imported the outcomes of {counts['outcomes']:,} recent calls")


async def load_export(
    target: StoreTarget, path: str, *, partial: bool, max_line_chars: int, is_private: bool = False
) -> tuple[str, dict[str, int]]:
    """Check all lines of a file, write them to the store, and return its name and the count of each kind of line.

    If the store ``is_private``, no cluster will use it, so a change of its claim is not reported.
    """
    counts = {"agents": 0, "reminders": 0}
    with contextlib.ExitStack() as stack:
        file = _standard_input() if path == "-" else stack.enter_context(_open(path))
        spool = stack.enter_context(_spool())  # a pipe can be read only once
        async with target.opened(new=True) as (store, name):
            try:
                with gzip.GzipFile(fileobj=spool, mode="wb", compresslevel=1) as checked:
                    await _check(file, checked, store.open, partial=partial, max_line_chars=max_line_chars)
            except (CommandError, OSError) as error:
                raise CommandError(f"{error}; nothing was imported") from None
            spool.seek(0)
            done = stack.enter_context(progress("imported"))
            for rows, records, outcomes in _batches(stack.enter_context(gzip.GzipFile(fileobj=spool, mode="rb"))):
                if records:
                    await _write_records(store, records, reports_claim=not is_private)
                    counts["records"] = counts.get("records", 0) + len(records)
                reminder_count = await administration.import_rows(store, rows, outcomes)
                if outcomes:
                    counts["outcomes"] = counts.get("outcomes", 0) + len(outcomes)
                done(len(rows) + len(records) + len(outcomes))
                counts["reminders"] += reminder_count
                counts["agents"] += len(rows) - reminder_count
    return name, counts


def _standard_input() -> BinaryIO:
    if sys.stdin is None:
        raise CommandError("the standard input is closed: name a file, or pipe an export into the command")
    return sys.stdin.buffer


def _open(path: str) -> BinaryIO:
    try:
        return Path(path).open("rb")
    except OSError as error:
        raise CommandError(f"{path} can't be read: {error.strerror}") from None


def _spool() -> IO[bytes]:
    """Open a temporary file for the checked lines, or a buffer in memory if the file system is read-only."""
    try:
        return tempfile.TemporaryFile()
    except OSError:
        return io.BytesIO()


async def _check(
    file: BinaryIO,
    checked: io.BufferedIOBase,
    open_store: Callable[[], Awaitable[object]],
    *,
    partial: bool,
    max_line_chars: int,
) -> None:
    """Copy the lines that hold a row. Raises CommandError for an invalid line, or an empty or truncated export."""
    marks = Marks()
    lines = read_lines(file, max_line_chars)
    with progress("checked") as done:
        async for number, line in lines:
            try:
                if (document := marks.read(line)) is not None:
                    key, _ = administration.parse_document(document, parse_agent)
                    key.encode()  # fails for a lone surrogate, as the store would
                    checked.write(f"{line}\n".encode())
            except (ValueError, TypeError, KeyError, RecursionError) as error:
                may_be_cut = marks.is_truncated and isinstance(error, json.JSONDecodeError)
                if may_be_cut and await anext(lines, None) is None:  # the file ends within this line
                    break
                raise CommandError(f"line {number} is not in the export format: {_reason(error)}") from None
            # A wrong file creates no store, and an unreachable store is reported before a long input is read.
            if marks.lines == 1:
                await open_store()
            done(1)
    if not marks.lines and not partial:
        raise CommandError("the input is empty: check that the export has succeeded (--partial accepts this)")
    if marks.is_truncated and not partial:
        raise CommandError(f"the export is incomplete: it lacks {marks.missing} (--partial imports what is there)")
    if marks.missing and not partial:
        print_note(f"warning: the export lacks {marks.missing}; importing the rest (--partial omits this warning)")


def _reason(error: Exception) -> str:
    """Say what is wrong with a line."""
    if isinstance(error, json.JSONDecodeError):
        return (
            f"it is not valid JSON ({error.msg.removesuffix(' at')} at column {error.colno}). An export has one whole"
            " JSON object on each line, so this file is cut off, reformatted or of another kind"
        )
    if isinstance(error, KeyError):
        return f"it lacks the field {error}"
    return printable(abridged(str(error), 200))


class _Batch(NamedTuple):
    """The contents of some lines."""

    rows: dict[str, bytes]
    records: dict[str, StoredRecord]
    outcomes: list[StoredOutcome]


def _batches(lines: Iterable[bytes]) -> Iterator[_Batch]:
    """Yield the contents of checked lines, in batches."""
    batch = _Batch({}, {}, [])
    size_bytes = 0
    for line in lines:
        key, value = administration.parse_document(json.loads(line), parse_agent)
        if isinstance(value, bytes):
            batch.rows[key] = value
        elif isinstance(value, StoredOutcome):
            batch.outcomes.append(value)
        else:
            batch.records[key] = value
        size_bytes += len(line)
        count = len(batch.rows) + len(batch.records) + len(batch.outcomes)
        if count >= BATCH_ROWS or size_bytes >= BATCH_BYTES:
            yield batch
            batch = _Batch({}, {}, [])
            size_bytes = 0
    yield batch


async def _write_records(store: GroupCommit, records: dict[str, StoredRecord], *, reports_claim: bool) -> None:
    """Write the records, and report a changed claim at once: it takes effect even if the import is interrupted."""
    earlier, owner = await administration.import_records(store, records.values())
    if reports_claim and owner != earlier:
        print_note(
            f"the store is now claimed by cluster {owner!r}{'' if earlier is None else f' instead of {earlier!r}'}, as"
            " the exported one was. Other clusters can't use it; `zmqagents state claim` moves or releases the claim"
        )
