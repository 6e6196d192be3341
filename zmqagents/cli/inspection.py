"""``zmqagents inspect``: why an agent is busy, or its work is not finishing."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime, timezone

import typer
from msgspec import to_builtins

from zmqagents._text import abridged, counted, printable
from zmqagents.admin.inspection import AgentView, ClusterInspector, InspectingRuntime
from zmqagents.admin.raw import parse_agent
from zmqagents.cli.messages import read_id
from zmqagents.cli.output import format_duration, format_time, print_json, print_table
from zmqagents.cli.peers import settled_peers
from zmqagents.cli.session import FAILED
from zmqagents.cli.store import StoreTarget
from zmqagents.cli.target import Target
from zmqagents.runtime.api.reports import HandlerReport, LiveReport, MessageSummary, StoredReport

MAX_ERROR_CHARS = 60


async def inspect_agent(target: Target, store: StoreTarget, agent: str, *, wait_s: float, as_json: bool) -> None:
    """Print the agent's view. Raises typer.Exit if neither a host nor a store knows of the agent."""
    key = str(read_id(parse_agent, agent, "AGENT"))
    async with InspectingRuntime(**target.guest_settings()) as runtime:
        peers = await settled_peers(runtime, wait_s)
        view = await ClusterInspector(runtime, store.opened, payload_chars=0).view(key)
    if as_json:
        print_json(to_builtins(view))
    else:
        _print(view)
    is_hosted = any(key.partition("/")[0] in peer.agent_types for peer in peers)
    if not is_hosted and view.stored in (None, StoredReport()):
        raise typer.Exit(FAILED)


def _print(view: AgentView) -> None:
    _line(view.location, bold=True)
    for host in view.hosts:
        if host.live is not None:
            _print_live(host.live, f" on {host.process}" if len(view.hosts) > 1 else "")
    if view.stored is not None:
        _print_stored(view.stored, view.store or "")
    else:
        _heading("State", f"unknown: {view.store_error}" if view.store_error else "in memory only: there is no store")


def _print_live(live: LiveReport, where: str) -> None:
    _heading(f"Running{where}", counted(live.running, "handler") if live.running else "nothing")
    for handler in live.handlers:
        _print_handler(handler)
    _print_omitted(live.running - len(live.handlers))
    if live.queued is None:
        _heading(f"Queued{where}", "unknown: a host of an earlier release reports neither its queue nor stacks")
        return
    _heading(f"Queued{where}", counted(live.queued, "message") if live.queued else "nothing")
    for one in live.queue:
        _line(f"  {one.message_type}, for {format_duration(one.waited_s)}")
    _print_omitted(live.queued - len(live.queue))


def _print_handler(handler: HandlerReport) -> None:
    details = [f"for {format_duration(handler.running_s)}", f"from {handler.sender}" if handler.sender else ""]
    _line("  " + ", ".join(filter(None, [f"{handler.message_type} {handler.message_id}".strip(), *details])))
    for step in handler.steps:
        _line(f"    in step {step.name}, for {format_duration(step.running_s)}")
    for frame in handler.stack:
        _line(f"    {frame.file}:{frame.line} in {frame.function}", dim=frame.is_library)
        if frame.code and not frame.is_library:
            _line(f"      {frame.code}", bold=True)


def _print_stored(report: StoredReport, store: str) -> None:
    size = "none" if report.state_bytes is None else f"{report.state_bytes:,} bytes"
    _heading("State", f"{size} in {store}" + (f", version {report.state_version}" if report.state_version > 1 else ""))
    if report.requests:
        _heading("Waits for", counted(len(report.requests), "answer"))
        rows = [
            (one.id, one.kind, one.approvers or "its owner", abridged(one.description, MAX_ERROR_CHARS))
            for one in report.requests
        ]
        print_table(("ID", "KIND", "FROM", "REQUEST"), rows)
    for kind, title in (("job", "Jobs"), ("reminder", "Reminders"), ("event", "Stored events")):
        counts = report.counts.get(kind, {})
        if counts or kind != "event":
            text = ", ".join(f"{count:,} {state}" for state, count in counts.items()) or "none"
            _heading(title, text if report.is_complete or not counts else f"at least {text}")
        if messages := [one for one in report.messages if one.kind == kind]:
            print_table(("ID", "MESSAGE", "STATE", "ATTEMPTS", "SUBMITTED", "NOTE"), [*map(_row, messages)])
            _print_omitted(sum(counts.values()) - len(messages))


def _row(one: MessageSummary) -> tuple[str, ...]:
    state = "dead letter" if one.dead else one.state
    return one.id, one.message_type, state, str(one.attempts), format_time(one.submitted), "; ".join(_notes(one)) or "-"


def _notes(one: MessageSummary) -> Iterable[str]:
    until = f" until {format_time(one.due)}" if one.due and one.state != "running" else ""
    if one.cleaning_up:
        yield "cleaning up"
    if one.waits_for:
        yield f"waits for {one.waits_for}{until}"
    elif one.state == "queued" and one.due and datetime.fromisoformat(one.due) > datetime.now(timezone.utc):
        yield f"due {format_time(one.due)}"
    if one.cron:
        yield f"cron {one.cron} ({one.timezone})"
    if one.every_s:
        yield f"every {format_duration(one.every_s)}"
    if one.last_error and one.state not in ("succeeded", "waiting"):
        yield one.last_error if one.waits_for else abridged(one.last_error, MAX_ERROR_CHARS)


def _heading(title: str, text: str) -> None:
    typer.echo(f"\n{typer.style(printable(title), bold=True)}: {printable(text)}")


def _print_omitted(count: int) -> None:
    if count > 0:
        _line(f"  and {count:,} more", dim=True)


def _line(text: str, *, bold: bool = False, dim: bool = False) -> None:
    typer.secho(printable(text), bold=bold or None, dim=dim or None)
