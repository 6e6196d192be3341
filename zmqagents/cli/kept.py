"""``zmqagents state list``, ``show`` and ``forget``: what a state store has of agents."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import datetime, timezone

import msgspec
import typer

from zmqagents.admin import durable
from zmqagents.admin.raw import parse_agent
from zmqagents.cli.messages import read_id
from zmqagents.cli.output import print_json, print_note, print_table
from zmqagents.cli.session import CommandError
from zmqagents.config import make_config
from zmqagents.errors import ConfigError
from zmqagents.runtime.durable.reminders import rows as reminders
from zmqagents.state import default_url, describe_store, file_of, open_store
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.store import Store

PAGE = 100  # rows read at a time; each may have megabytes


@dataclass(frozen=True, slots=True)
class Place:
    """Which store a command means."""

    url: str | None
    cluster: str | None

    def found(self) -> str:
        """Its URL. Raises ConfigError."""
        if self.url:
            return self.url
        config = make_config({} if self.cluster is None else {"cluster": self.cluster})
        if config.state:
            return str(config.state)
        try:
            return default_url(config.cluster)
        except (OSError, RuntimeError) as error:
            raise ConfigError(
                f"there is not a directory for this user's states ({error}): name a store with --state"
            ) from None

    @asynccontextmanager
    async def opened(self, *, new: bool = False) -> AsyncIterator[tuple[GroupCommit, str]]:
        """The store, and its name for people. A file has to be there already, unless ``new``.

        Raises ConfigError, or CommandError if there is no file.
        """
        url = self.found()
        store = open_store(url)
        file = file_of(url)
        if file is not None and not new and not file.exists():
            raise CommandError(f"{file} does not exist: no state has been persisted there; --state names another store")
        try:
            yield store, describe_store(url)
        finally:
            await store.close()


async def rows_of(store: Store, beginning: str) -> AsyncIterator[tuple[str, bytes]]:
    """The rows whose keys begin so, if they have a value."""
    after = ""
    while page := await store.rows(beginning, after, PAGE):
        for row in page:
            if row.value:
                yield row.key, row.value
        after = page[-1].key


async def agents_of(store: Store, beginning: str) -> AsyncIterator[tuple[str, bytes]]:
    """The agents that have a state, and that as JSON."""
    async for key, value in rows_of(store, beginning):
        if not key.startswith("@"):
            yield key, value


def _note_damage(key: str) -> None:
    print_note(f"skipped the damaged row {key!r}")


async def reminders_of(
    store: GroupCommit, beginning: str, damaged: Callable[[str], None] = _note_damage
) -> AsyncIterator[reminders.ReminderRow]:
    """The reminders of agents whose ids begin so. ``damaged`` is called with the key of each unreadable one."""
    rows = set()
    async for key, value in rows_of(store, reminders.PREFIX + beginning):
        rows.add(key)
        try:
            yield reminders.decode(value)
        except (ValueError, msgspec.DecodeError):
            damaged(key)
    async for row in durable.reminders_of(store, beginning):
        if reminders.key_of(row.agent, row.name) not in rows:  # an imported row replaces the record when it is migrated
            yield row


async def list_agents(place: Place, beginning: str, *, as_json: bool) -> None:
    """Print who has a state. Raises typer.Exit if that fails."""
    async with place.opened() as (store, name):
        sizes = [(key, len(value)) async for key, value in agents_of(store, beginning)]
    if as_json:
        print_json({"store": name, "agents": [{"agent": key, "bytes": size} for key, size in sizes]})
        return
    if sizes:
        print_table(("AGENT", "BYTES"), [(key, f"{size:,}") for key, size in sizes])
    print_note(f"{len(sizes):,} agents in {name}")


async def list_reminders(place: Place, beginning: str, *, as_json: bool) -> None:
    """Print who will be reminded of what. Raises typer.Exit if that fails."""
    async with place.opened() as (store, name):
        found = [row async for row in reminders_of(store, beginning)]
    found.sort(key=lambda row: row.due_ms)
    if as_json:
        print_json({"store": name, "reminders": [_as_document(row) for row in found]})
        return
    if found:
        print_table(("DUE", "AGENT", "NAME", "EVERY", "MESSAGE", "FAILED"), [_shown(row) for row in found])
    print_note(f"{len(found):,} reminders in {name}")


def _due(row: reminders.ReminderRow) -> datetime:
    return datetime.fromtimestamp(row.due_ms / 1_000, timezone.utc)


def _as_document(row: reminders.ReminderRow) -> dict[str, object]:
    return {
        "agent": row.agent,
        "name": row.name,
        "due": _due(row).isoformat(timespec="milliseconds"),
        "every_s": row.every_ms / 1_000 or None,
        "message_type": row.type_name,
        "failed": row.tries,
    }


def _shown(row: reminders.ReminderRow) -> tuple[str, ...]:
    due = _due(row).astimezone().isoformat(" ", timespec="seconds")
    every = f"{row.every_ms / 1_000:g} s" if row.every_ms else "-"
    return due, row.agent, row.name, every, row.type_name, f"{row.tries} times" if row.tries else "-"


async def show_agent(place: Place, agent: str, *, as_json: bool) -> None:
    """Print a state. Raises typer.Exit if there is none, typer.BadParameter if ``agent`` is no agent id."""
    key = str(read_id(parse_agent, agent, "AGENT"))

    async with place.opened() as (store, name):
        found = [row.value for row in await store.rows(key, "", 1) if row.key == key and row.value]
    if not found:
        raise CommandError(f"{name} has no state of {key}")
    try:
        state = json.loads(found[0])
    except ValueError as error:
        raise CommandError(f"the state of {key} is damaged ({error}): import a backup, or forget the agent") from None
    if as_json:
        print_json({"agent": key, "state": state})
    else:
        typer.echo(json.dumps(state, indent=2))


async def forget_agents(place: Place, agents: Sequence[str], *, as_json: bool) -> None:
    """Delete states and messages. Raises typer.Exit if one is unknown, typer.BadParameter if it is no agent id."""
    keys = list(dict.fromkeys(str(read_id(parse_agent, agent, "AGENT")) for agent in agents))

    async with place.opened() as (store, name):
        rows: list[str] = []
        unknown = []
        for key in keys:
            # Also if nothing has been kept yet: an agent that is active claims its row first.
            found = [row.key for row in await store.rows(key, "", 1) if row.key == key]
            found += [one async for one, _ in rows_of(store, reminders.key_of(key, ""))]
            rows += found
            if not found and not await durable.has_messages(store, key):
                unknown.append(key)
        if unknown:
            raise CommandError(f"{name} has no state of {', '.join(unknown)}; nothing was forgotten")
        for key in keys:
            await durable.forget(store, key)
        await store.forget(rows)
    if as_json:
        print_json({"forgotten": keys})
    else:
        typer.echo(f"forgot {len(keys):,} agents" if len(keys) > 1 else f"forgot {keys[0]}")
