"""``zmqagents state list``, ``show``, ``forget``, ``reset`` and ``claim``: agents' persisted states, and their owner.

``forget`` waits up to 8 seconds for running jobs, or 30 seconds after a backlog. An active agent can't undo the
deletion, but its next call may fail.
"""

from __future__ import annotations

import json
from collections.abc import Sequence

import typer

from zmqagents.admin.raw import parse_agent
from zmqagents.cli.messages import read_id
from zmqagents.cli.output import print_json, print_note, print_table
from zmqagents.cli.session import CommandError
from zmqagents.cli.store import StoreTarget
from zmqagents.cli.target import Target
from zmqagents.config import make_config
from zmqagents.conversations import Conversation
from zmqagents.runtime.api import administration
from zmqagents.runtime.api.administration import Operator, agents_of, pending_reminders
from zmqagents.runtime.api.client import ZmqAgentRuntime
from zmqagents.runtime.api.jobs import time_of
from zmqagents.runtime.api.records import DurableMessage
from zmqagents.state import file_of
from zmqagents.state.store import read_value


async def list_agents(target: StoreTarget, prefix: str, *, as_json: bool) -> None:
    """Print the agents that have a state. Raises typer.Exit if that fails."""
    async with target.opened() as (store, name):
        sizes = [(key, len(value)) async for key, value in agents_of(store, prefix)]
    if as_json:
        print_json({"store": name, "agents": [{"agent": key, "bytes": size} for key, size in sizes]})
        return
    if sizes:
        print_table(("AGENT", "BYTES"), [(key, f"{size:,}") for key, size in sizes])
    print_note(f"{len(sizes):,} agents in {name}")


async def list_reminders(target: StoreTarget, prefix: str, *, as_json: bool) -> None:
    """Print the pending reminders. Raises typer.Exit if that fails."""
    async with target.opened() as (store, name):
        found = await pending_reminders(store, prefix, lambda key: print_note(f"skipped the damaged row {key!r}"))
    if as_json:
        print_json({"store": name, "reminders": [_as_document(row) for row in found]})
        return
    if found:
        print_table(("DUE", "AGENT", "NAME", "EVERY", "MESSAGE", "FAILED"), [_shown(row) for row in found])
    print_note(f"{len(found):,} reminders in {name}")


def _as_document(row: DurableMessage) -> dict[str, object]:
    schedule = {} if row.cron is None else {"cron": row.cron.expression, "timezone": row.cron.timezone}
    return {
        "agent": row.agent,
        "name": row.id,
        "due": time_of(row.due_ms).isoformat(timespec="milliseconds"),
        "every_s": row.every_ms / 1_000 or None,
        "message_type": row.type_name,
        "failed": row.failures,
        **schedule,
    }


def _shown(row: DurableMessage) -> tuple[str, ...]:
    due = time_of(row.due_ms).astimezone().isoformat(" ", timespec="seconds")
    every = f"{row.every_ms / 1_000:g} s" if row.every_ms else "-"
    if row.cron is not None:
        every = f"{row.cron.expression} {row.cron.timezone}"
    return due, row.agent, row.id, every, row.type_name, f"{row.failures} times" if row.failures else "-"


async def show_agent(target: StoreTarget, agent: str, *, as_json: bool) -> None:
    """Print a state. Raises typer.Exit if there is none, typer.BadParameter if ``agent`` is no agent id."""
    key = str(read_id(parse_agent, agent, "AGENT"))

    async with target.opened() as (store, name):
        value = await read_value(store, key)
    if not value:
        raise CommandError(f"{name} has no state of {key}")
    try:
        state = json.loads(value)
    except ValueError as error:
        raise CommandError(f"the state of {key} is damaged ({error}): import a backup, or forget the agent") from None
    if as_json:
        print_json({"agent": key, "state": state})
    else:
        typer.echo(json.dumps(state, indent=2))


async def forget_agents(target: StoreTarget, agents: Sequence[str], *, as_json: bool) -> None:
    """Delete all that the agents own. Raises typer.Exit for an unknown one, typer.BadParameter for a bad id."""
    keys = list(dict.fromkeys(str(read_id(parse_agent, agent, "AGENT")) for agent in agents))

    async with target.opened() as (store, name):
        if unknown := await Operator(store, name).forget(keys):
            raise CommandError(f"{name} has no state of {', '.join(unknown)}; nothing was forgotten")
    if as_json:
        print_json({"forgotten": keys})
    else:
        typer.echo(f"forgot {len(keys):,} agents" if len(keys) > 1 else f"forgot {keys[0]}")


async def reset_conversation(target: Target, agent: str, timeout_s: float, *, as_json: bool) -> None:
    """Have its host reset a conversation. Raises typer.Exit for an unknown one, typer.BadParameter for a bad id."""
    key = read_id(parse_agent, agent, "AGENT")
    async with ZmqAgentRuntime(**target.guest_settings()) as runtime:
        if not await Conversation(runtime, key.type, key.key).reset(timeout_s=timeout_s):
            raise CommandError(f"there is no conversation {key}")
    if as_json:
        print_json({"reset": str(key)})
    else:
        typer.echo(f"reset {key}")


async def claim_store(target: StoreTarget, cluster: str | None, *, release: bool, as_json: bool) -> None:
    """Make, move, release or print the claim. Raises ConfigError for an invalid name."""
    if cluster is not None:
        make_config({"cluster": cluster}, {})
    # A server can be claimed before its first use. A missing file is more likely a misspelt one.
    is_new = cluster is not None and file_of(target.url()) is None
    async with target.opened(new=is_new) as (store, name):
        earlier, owner, live = await Operator(store, name).claim(cluster, release=release)
        if release and owner is not None:
            raise CommandError(f"{name} is claimed by cluster {earlier!r}, not by {cluster!r}; nothing was released")
    if as_json:
        print_json({"owner": owner, "previous": earlier, "live": live})
        return
    typer.echo(f"{name} is not claimed" if owner is None else f"{name} is claimed by cluster {owner!r}")
    if owner is not None and (others := [repr(other) for other in live if other != owner]):
        # After a misspelt name, no cluster would run the stored work.
        absent = "" if owner in live else f", and no process of {owner!r} is running"
        print_note(
            f"the running processes of {', '.join(others)} won't run this store's jobs, reminders and events{absent}"
        )


async def forget_user(target: StoreTarget, user_id: str, *, as_json: bool) -> None:
    """Delete all that a user owns. Raises typer.Exit if there is nothing, since the id may be misspelt."""
    async with target.opened() as (store, name):
        count = await administration.forget_user(store, user_id)
    if not count:
        raise CommandError(f"{name} has no data for the user {user_id!r}")
    if as_json:
        print_json({"user": user_id, "deleted": count})
    else:
        typer.echo(f"forgot the user {user_id!r}: {count:,} agents, jobs and events")
