"""``zmqagents state export`` and ``import``: states and reminders as lines of JSON.

A line is ``{"agent": "type/key", "state": {...}}``, or ``{"reminder": {...}}`` with the fields of ``reminders.Row``.
The line of a state that JSON alone would change also has ``types``, its type tree.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import sys
from collections.abc import AsyncIterator
from concurrent.futures import Future
from pathlib import Path
from threading import Thread
from typing import Any, BinaryIO

import msgspec
import typer

from zmqagents.admin.raw import parse_agent
from zmqagents.cli.kept import Place, agents_of, reminders_of
from zmqagents.cli.output import print_json, progress
from zmqagents.cli.session import FAILED, CommandError
from zmqagents.errors import StoreError
from zmqagents.runtime.agents import reminders
from zmqagents.runtime.serialization.state import join_state, split_state
from zmqagents.state.store import Change, Store

BATCH = 500  # rows written at a time
BATCH_BYTES = 8 << 20
READ_BYTES = 1 << 20
MAX_TRIES = 20  # to write an agent that others activate meanwhile


async def export_states(place: Place, beginning: str) -> None:
    """Print the lines. Raises typer.Exit if that fails."""
    try:
        with progress("exported", shown=not sys.stdout.isatty()) as done:
            async with place.opened() as (store, _):
                async for key, value in agents_of(store, beginning):
                    state, types = split_state(value)
                    done(_write({"agent": key, "state": state} | ({"types": types} if types else {})))
                async for row in reminders_of(store, beginning):
                    done(_write({"reminder": msgspec.to_builtins(msgspec.structs.asdict(row))}))
                sys.stdout.flush()
    except BrokenPipeError:  # whoever read has seen enough, as `head` does
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        raise typer.Exit(FAILED) from None


def _write(document: dict[str, object]) -> int:
    sys.stdout.write(json.dumps(document) + "\n")
    return 1


async def import_states(place: Place, path: str, *, as_json: bool) -> None:
    """Write the lines of a file to the store. Raises typer.Exit if that fails."""
    counts = {"agents": 0, "reminders": 0}
    with contextlib.ExitStack() as stack:
        file = sys.stdin.buffer if path == "-" else stack.enter_context(_open(path))
        done = stack.enter_context(progress("imported"))
        async with place.opened(new=True) as (store, name):
            async for rows in _batches(file):
                await _put(store, rows)
                done(len(rows))
                reminded = sum(key.startswith("@") for key in rows)
                counts["reminders"] += reminded
                counts["agents"] += len(rows) - reminded
    if as_json:
        print_json({"store": name, **counts})
    else:
        typer.echo(f"imported {counts['agents']:,} agents and {counts['reminders']:,} reminders to {name}")


def _open(path: str) -> BinaryIO:
    try:
        return Path(path).open("rb")
    except OSError as error:
        raise CommandError(f"{path} can't be read: {error.strerror}") from None


async def _batches(file: BinaryIO) -> AsyncIterator[dict[str, bytes]]:
    """The rows of a file, many at a time. Raises CommandError for a line that is no row; those before it come first."""
    rows: dict[str, bytes] = {}
    size_bytes = number = 0
    async for line in _lines(file):
        number += 1
        if not line.strip():
            continue
        try:
            key, value = _row(json.loads(line))
        except (ValueError, TypeError, KeyError, RecursionError) as error:
            if rows:
                yield rows
            raise CommandError(f"line {number} is none that `export` has printed: {error!r:.200}") from None
        rows[key] = value
        size_bytes += len(value)
        if len(rows) >= BATCH or size_bytes >= BATCH_BYTES:
            yield rows
            rows, size_bytes = {}, 0
    if rows:
        yield rows


def _row(document: Any) -> tuple[str, bytes]:
    """Key and value of a row. Raises ValueError, TypeError or KeyError."""
    if "reminder" in document:
        given = document["reminder"]
        fields = [given[name] for name in reminders.Row.__struct_fields__]
        row = msgspec.convert(fields, reminders.Row)
        return reminders.key_of(str(parse_agent(row.agent)), row.name), reminders.encode(row)
    if not isinstance(document["state"], dict):
        raise TypeError("a state is an object")
    return str(parse_agent(str(document["agent"]))), join_state(document["state"], document.get("types"))


async def _lines(file: BinaryIO) -> AsyncIterator[bytes]:
    parts: list[bytes] = []
    while chunk := await _read(file.fileno()):
        first, *others = chunk.split(b"\n")
        parts.append(first)
        for other in others:
            yield b"".join(parts)
            parts = [other]
    yield b"".join(parts)


async def _read(descriptor: int) -> bytes:
    """The next chunk. Not every event loop can poll files and pipes, and an executor would block the exit at Ctrl-C."""
    chunk: Future[bytes] = Future()
    chunk.set_running_or_notify_cancel()

    def read() -> None:
        try:
            chunk.set_result(os.read(descriptor, READ_BYTES))
        except OSError as error:
            chunk.set_exception(error)

    Thread(target=read, name="zmqagents-import", daemon=True).start()
    return await asyncio.wrap_future(chunk)


async def _put(store: Store, rows: dict[str, bytes]) -> None:
    """Write the rows. Who has one of the agents active now can't write it any more, and loads it anew."""
    for _ in range(MAX_TRIES):
        claimed = await store.claim(list(rows))
        kept = await store.commit([Change(row.key, row.version, rows[row.key]) for row in claimed])
        # Refused are those that a process has loaded since they were claimed.
        rows = {row.key: rows[row.key] for row, is_kept in zip(claimed, kept, strict=True) if not is_kept}
        if not rows:
            return
    raise StoreError(f"{next(iter(rows))} is so busy that it can't be replaced: stop the processes that host it")
