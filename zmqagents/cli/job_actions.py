"""What ``zmqagents jobs``, ``dead-letters`` and ``events`` do."""

from __future__ import annotations

import json
import shlex
import textwrap
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

import msgspec
import typer
from msgspec.structs import replace

from zmqagents._text import abridged, counted, printable
from zmqagents.admin.raw import parse_agent
from zmqagents.cli.messages import read_id
from zmqagents.cli.output import (
    format_duration,
    format_payload,
    format_time,
    print_json,
    print_note,
    print_table,
    progress,
)
from zmqagents.cli.session import FAILED, CommandError
from zmqagents.cli.store import StoreTarget
from zmqagents.errors import JobError, JobNotFoundError
from zmqagents.runtime.api.administration import MessageFilter, Operator, OperatorAction, Subject
from zmqagents.runtime.api.inspection import details_of, summary_of
from zmqagents.runtime.api.records import DurableMessage, Kind, Signal
from zmqagents.runtime.api.reports import JobDetails, Repeats, TimelineEntry
from zmqagents.state.group_commit import GroupCommit

MAX_DETAIL_CHARS = 60
MAX_NAMED_JOBS = 10  # whose repeated steps a retry prints


def _repeats_document(repeats: Sequence[tuple[DurableMessage, Repeats]]) -> dict[str, Any]:
    found = [{"agent": job.agent, "id": job.id, **msgspec.to_builtins(steps)} for job, steps in repeats]
    return {"repeats": found} if found else {}


def _print_repeats(repeats: Sequence[tuple[DurableMessage, Repeats]], change: OperatorAction) -> None:
    for job, steps in repeats[:MAX_NAMED_JOBS]:
        print_note(f"{job.label} will repeat finished work: {steps}")
    if len(repeats) > MAX_NAMED_JOBS:
        print_note(f"and so on for {counted(len(repeats) - MAX_NAMED_JOBS, 'more job')}; --json lists every job")
    if repeats and change.is_redo:
        print_note("idempotency keys stay the same, so a service that has seen one may ignore the new request")
    elif repeats:
        print_note("`zmqagents jobs resume` continues a failed job without repeating finished steps")


class Actions:
    """The commands on the jobs, dead letters or waiting events of a store. They raise CommandError."""

    def __init__(self, target: StoreTarget, subject: Subject, *, as_json: bool) -> None:
        self._target = target
        self._subject = subject
        self._as_json = as_json

    async def list(self, selection: MessageFilter, limit: int) -> None:
        """Print the newest ``limit`` messages, without payloads."""
        async with self._target.opened() as (store, name):
            found, users, total = await Operator(store, name).newest(self._subject, selection, limit)
        if self._as_json:
            summaries = [
                msgspec.to_builtins(replace(summary_of(message), user=user))
                for message, user in zip(found, users, strict=True)
            ]
            print_json({"store": name, "total": total, self._subject.name.lower(): summaries})
            return
        if found:
            status = "KIND" if self._subject is Subject.DEAD_LETTERS else "STATE"
            headings = ["SUBMITTED", "AGENT", "ID", "MESSAGE", status, "ATTEMPTS", "LAST ERROR"]
            rows = [self._row(message) for message in found]
            if any(users):  # last, so that scripts find the other columns in their places
                headings.append("USER")
                rows = [(*row, user or "-") for row, user in zip(rows, users, strict=True)]
            print_table(headings, rows)
        print_note(
            f"{counted(total, self._subject.value)} in {name}" + ("; --limit 0 shows all" if total > len(found) else "")
        )
        if any(summary_of(message).difference for message in found):
            print_note(
                "where a replay differs, deploy code that matches, or use `zmqagents jobs resume --changed keep` or"
                " `--changed run`; `zmqagents jobs show` explains them"
            )

    def _row(self, message: DurableMessage) -> tuple[str, ...]:
        summary = summary_of(message)
        submitted = format_time(summary.submitted)
        status = message.kind.value if self._subject is Subject.DEAD_LETTERS else message.status
        error = textwrap.shorten(message.error or "-", MAX_DETAIL_CHARS, placeholder=" ...")
        if message.is_cleaning_up:
            status = "cancelled, cleaning up"
        elif message.is_blocked:  # the reason ends with the class or the version
            status = "blocked"
            error = (message.error or "").removeprefix("blocked: ")
        error = summary.difference or error
        if message.warnings:
            status += f", {counted(len(message.warnings), 'warning')}"
        return submitted, message.agent, message.id, message.type_name, status, str(message.attempts), error

    async def change_all(self, change: OperatorAction, selection: MessageFilter, *, children: bool = False) -> None:
        """Change the selected messages that are eligible. Raises typer.Exit at the end if it is refused for any."""
        async with self._target.opened() as (store, name):
            result = await Operator(store, name).change_all(
                change, self._subject, selection, progress(change.done, shown=not self._as_json), children=children
            )
        if self._as_json:
            document = {
                "store": name,
                change.done: len(result.changed),
                "skipped": result.skipped,
                "refused": result.refused,
                **_repeats_document(result.repeats),
            }
            print_json(document | {"descendants": result.descendants} if children else document)
        else:
            also = f" and {counted(result.descendants, 'descendant')}" if children else ""
            typer.echo(f"{change.done} {counted(len(result.changed), self._subject.value)}{also}")
            _print_repeats(result.repeats, change)
            if result.skipped:
                print_note(f"skipped {result.skipped:,} that had changed meanwhile")
            for refusal in result.refused:
                print_note(refusal["reason"])
        if result.refused:
            raise typer.Exit(FAILED)

    async def show(self, agent: str, message_id: str, *, verbose: bool) -> None:
        """Print one message: why it failed, its payloads, and a job's timeline. ``verbose`` adds the traceback."""
        async with self._found(agent, message_id) as (store, _, message):
            details = await details_of(store, message)
        document = msgspec.to_builtins(details)
        if self._as_json:
            print_json(document)
            return
        omitted = {"timeline", "omitted", "cause", "awaited_signals", "warnings", "rerun_names"}
        omitted |= {"difference", "retry_repeats", "retry_risk"}
        if not verbose:
            omitted.add("traceback")
        if details.difference is not None:
            omitted.add("last_error")
            outcome = "failed" if details.dead else "is blocked"
            typer.secho(printable(f"{message.label} {outcome}, because its replay differs:"), bold=True)
            typer.echo(textwrap.indent(printable(details.difference, lines=True), "  ") + "\n")
        elif details.cause is not None:
            omitted.add("last_error")
            typer.secho(printable(f"{message.label} failed:"), bold=True)
            typer.echo(textwrap.indent(printable(details.cause, lines=True), "  ") + "\n")
        for warning in details.warnings:
            label = typer.style("warning (accepted):" if warning.accepted else "warning:", fg="yellow", bold=True)
            typer.echo(f"{label} {printable(warning.text)}\n")
        for field, value in document.items():
            is_unset_flag = field in ("dead", "cleaning_up") and not value
            if value is not None and field not in omitted and not is_unset_flag:
                shown = " ".join(value) if field == "parent" else value
                text = shown if isinstance(shown, str) else json.dumps(shown, indent=2, ensure_ascii=False)
                text = format_payload(text.rstrip())
                typer.echo(f"{field:<14}" + printable(text, lines=True).replace("\n", "\n" + " " * 14))
        if message.kind is Kind.JOB:
            typer.echo()
            headings = "TIME", "EVENT", "DURATION", "STATUS", "DETAIL"
            print_table(headings, _timeline_rows(details.timeline))
        _print_ways_on(details)
        if details.traceback and not verbose:
            print_note("--verbose adds the whole traceback")
        if message.is_running:
            print_note(f"`zmqagents inspect {shlex.quote(message.agent)}` shows the steps that are running")

    async def signal(self, agent: str, job_id: str, signal: Signal) -> None:
        """Store a signal for a job."""
        async with self._found(agent, job_id) as (_, operator, found):
            job = await operator.signal(found, signal)
        if self._as_json:
            print_json({"signalled": {"agent": job.agent, "id": job.id, "name": signal.name, "signal_id": signal.id}})
            return
        typer.echo(f"sent the signal {signal.name!r} to {job.label}")
        if job.status == "waiting" and not job.is_waiting_for("signal", signal.name):
            print_note(f"the signal is stored, but the job still waits for {summary_of(job).waits_for}")

    async def change_one(self, change: OperatorAction, agent: str, message_id: str, *, children: bool = False) -> None:
        """Cancel, retry, resume or delete a message. With ``children``, a job that has finished is no error."""
        async with self._found(agent, message_id) as (_, operator, found):
            try:
                message, is_changed, descendants, repeats = await operator.change(
                    change, self._subject, found, children=children
                )
            except JobError as refusal:
                raise CommandError(str(refusal)) from None
        if self._as_json:
            identity = {"agent": message.agent, "id": message.id}
            document: dict[str, object] = {change.done: identity if is_changed else None, **_repeats_document(repeats)}
            print_json(document | {"descendants": descendants} if children else document)
        elif is_changed:
            also = f" and {counted(descendants, 'descendant')}" if children else ""
            typer.echo(f"{change.done} {message.label}{also}")
            _print_repeats(repeats, change)
        else:
            count = counted(descendants, "descendant")
            typer.echo(f"cancelled {count} of {message.label}, whose state is {message.status}")

    @asynccontextmanager
    async def _found(self, agent: str, message_id: str) -> AsyncIterator[tuple[GroupCommit, Operator, DurableMessage]]:
        async with self._target.opened() as (store, name):
            key = str(read_id(parse_agent, agent, "AGENT"))
            await store.open()  # reads its clock
            operator = Operator(store, name)
            try:
                message = await operator.find(self._subject, key, message_id)
            except JobNotFoundError as error:
                raise CommandError(str(error)) from None
            yield store, operator, message


def _print_ways_on(job: JobDetails) -> None:
    if job.difference is not None:
        resume = printable(shlex.join(["zmqagents", "jobs", "resume", job.agent, job.id]))
        if job.dead:
            print_note(f"to continue it, deploy code that matches its stored steps, and then run: {resume}")
        else:
            print_note("it continues by itself once a worker's code matches its stored steps")
        print_note(f"or let the stored results stand: {resume} --changed keep")
        print_note(f"or run the steps that have changed, which may repeat an effect: {resume} --changed run")
    if job.rerun_names:
        options = [word for name in job.rerun_names for word in ("--rerun", name)]
        command = shlex.join(["zmqagents", "jobs", "resume", job.agent, job.id, *options])
        print_note(f"to rerun a step whose failure would otherwise be replayed, name it: {printable(command)}")
    if job.state == "failed" and any(row.is_unstored for row in job.timeline):
        print_note(
            "a step marked 'not retried' has had its effect; `jobs resume` repeats it unless a later step has run"
        )
    if job.retry_risk is not None:
        print_note(f"`jobs retry` needs --force: {printable(job.retry_risk)}")
    elif job.retry_repeats is not None:
        alternative = "; `jobs resume` keeps stored results" if job.state == "failed" else ""
        print_note(f"`jobs retry` would repeat {job.retry_repeats}{alternative}")


def _timeline_rows(timeline: list[TimelineEntry]) -> list[tuple[str, ...]]:
    """Format a timeline in order of time, except that the steps of a ``recorded`` call follow it, indented."""
    calls = {tuple(entry.path): index for index, entry in enumerate(timeline) if entry.kind == "recorded"}

    def position_of(index: int, path: list[str]) -> list[int]:
        enclosing = (tuple(path[:level]) for level in range(1, len(path)))
        return [*(calls[outer] for outer in enclosing if outer in calls), index]

    positions = sorted(position_of(index, entry.path) for index, entry in enumerate(timeline))
    return [_timeline_row(timeline[position[-1]], len(position)) for position in positions]


def _timeline_row(entry: TimelineEntry, depth: int) -> tuple[str, ...]:
    duration = "" if entry.duration_s is None else format_duration(entry.duration_s)
    payload = "" if entry.payload is None else json.dumps(entry.payload, ensure_ascii=False)
    detail = abridged(" ".join(filter(None, (entry.detail, payload))), MAX_DETAIL_CHARS)
    if entry.deadline is not None:
        detail += f"{'; next at' if entry.kind == 'step' else 'until'} {format_time(entry.deadline)}"
    indent = "  " * depth if entry.kind in ("step", "recorded", "wait", "sleep", "child") else ""
    return format_time(entry.started), f"{indent}{entry.kind} {entry.name}".rstrip(), duration, entry.status, detail
