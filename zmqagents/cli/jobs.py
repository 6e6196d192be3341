"""The arguments and help of ``jobs``, ``reminders``, ``dead-letters`` and ``events``; see ``job_actions.py``."""

# ruff: noqa: PLC0415 - as in main.py

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from zmqagents.cli.options import AgentArgument, AppDir, AsJson, Setup, Verbose, takes_options
from zmqagents.cli.session import run
from zmqagents.cli.state import Cluster, Prefix, StoreUrl

if TYPE_CHECKING:
    from zmqagents.cli.job_actions import Actions
    from zmqagents.runtime.api.administration import MessageFilter, Moment, Subject


def _group(text: str) -> typer.Typer:
    return typer.Typer(no_args_is_help=True, rich_markup_mode=None, help=text)


jobs = _group("Inspect, check, signal, cancel, retry and resume jobs.")
dead_letters = _group("Inspect, retry and delete messages that were given up.")
events = _group("Inspect stored events that have not been handled yet.")
reminders = _group("Show and cancel reminders. `state list --reminders` lists them.")

_SUBJECTS = {jobs: "jobs", reminders: "reminders", dead_letters: "dead-letters", events: "events"}
_UNITS_S = {"s": 1, "m": 60, "h": 3_600, "d": 86_400}

Limit = Annotated[int, typer.Option("--limit", metavar="N", min=0, help="Only the newest N; 0 for all.")]
Force = Annotated[bool, typer.Option("--force", help="Accept what a refusal has warned of.")]
MessageId = Annotated[str, typer.Argument(metavar="ID", help="As `list` shows it.")]


class JobState(StrEnum):
    """The states of a job."""

    QUEUED = "queued"
    RUNNING = "running"
    WAITING = "waiting"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    CANCELLED = "cancelled"


class Decision(StrEnum):
    """What to do about a replay that differs."""

    KEEP = "keep"
    RUN = "run"


class MessageKind(StrEnum):
    """What a dead letter was."""

    JOB = "job"
    REMINDER = "reminder"
    EVENT = "event"


@dataclass(frozen=True, slots=True, kw_only=True)
class Filters:
    """The options that select messages."""

    message_type: Annotated[str | None, typer.Option(metavar="NAME", help="Only messages of this class.")] = None
    error: Annotated[str | None, typer.Option(metavar="TEXT", help="Only if the last error contains this.")] = None
    since: Annotated[
        str | None,
        typer.Option(metavar="TIME", help="Only if submitted since then: an age such as 90m, or 2026-03-01T12:00."),
    ] = None
    until: Annotated[str | None, typer.Option(metavar="TIME", help="Only if submitted before then.")] = None

    def select(self, prefix: str, *, agent: str | None = None) -> MessageFilter:
        """Return the filter of these options and arguments. Raises typer.BadParameter."""
        from zmqagents.runtime.api.administration import MessageFilter
        from zmqagents.runtime.api.records import Kind

        kind, state = getattr(self, "kind", None), getattr(self, "status", None)
        return MessageFilter(
            prefix=prefix,
            agent=agent,
            kind=None if kind is None else Kind(kind.value),
            state=None if state is None else state.value,
            message_type=self.message_type,
            error=self.error,
            user=getattr(self, "user", None),
            contains=getattr(self, "contains", None) or "",
            submitted_after=None if self.since is None else _parse_moment(self.since, "--since"),
            submitted_before=None if self.until is None else _parse_moment(self.until, "--until"),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class JobFilters(Filters):
    """The options that select jobs."""

    status: Annotated[JobState | None, typer.Option("--status", help="Only jobs in this state.")] = None
    user: Annotated[str | None, typer.Option("--user", metavar="ID", help="Only the jobs and turns of this user.")] = (
        None
    )
    contains: Annotated[
        str | None, typer.Option(metavar="TEXT", help="Only if the agent's key or the job's id contains this.")
    ] = None


@dataclass(frozen=True, slots=True, kw_only=True)
class CancelOptions(JobFilters):
    """The options of ``jobs cancel``. The one that it adds selects nothing by itself, so it is not compared."""

    children: Annotated[
        bool, typer.Option("--children", help="Also cancel the jobs that they have submitted, and theirs.")
    ] = field(default=False, compare=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class ResumeOptions(JobFilters):
    """The options of ``jobs resume``; see ``CancelOptions``."""

    rerun: Annotated[
        list[str] | None,
        typer.Option(
            metavar="STEP",
            help="Also run this failed step of one job again, as `show` names it; repeatable.",
        ),
    ] = field(default=None, compare=False)
    changed: Annotated[
        Decision | None,
        typer.Option(help="If the replay differs: keep the stored results, or run the steps that have changed."),
    ] = field(default=None, compare=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class RetryOptions(JobFilters):
    """The options of ``jobs retry``; see ``CancelOptions``."""

    from_step: Annotated[
        str | None,
        typer.Option(metavar="STEP", help="Redo this outermost step, as `show` names it, and all that began after it."),
    ] = field(default=None, compare=False)
    force: Force = field(default=False, compare=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class DeadLetterFilters(Filters):
    """The options that select dead letters."""

    kind: Annotated[MessageKind | None, typer.Option("--kind", help="Only dead letters of this kind.")] = None


@dataclass(frozen=True, slots=True, kw_only=True)
class DeadLetterRetryOptions(DeadLetterFilters):
    """The options of ``dead-letters retry``; see ``CancelOptions``."""

    force: Force = field(default=False, compare=False)


def _parse_moment(text: str, option: str) -> Moment:
    from zmqagents.runtime.api.administration import Moment

    if age := re.fullmatch(r"(\d{1,9}(?:\.\d+)?) ?([smhd])", text):
        return Moment(round(float(age[1]) * _UNITS_S[age[2]] * 1_000), is_age=True)
    with suppress(ValueError, OverflowError, OSError):
        return Moment(round(datetime.fromisoformat(text).timestamp() * 1_000))
    hint = "write an age such as 30s, 90m, 2h or 7d, or a local time such as 2026-03-01T12:00"
    raise typer.BadParameter(hint, param_hint=option)


def _examples(*lines: str) -> str:
    return "\b\nExamples:\n" + "".join(f"  zmqagents {line}\n" for line in lines)


def _subject_of(app: typer.Typer) -> Subject:
    from zmqagents.runtime.api.administration import Subject

    return Subject[_SUBJECTS[app].upper().replace("-", "_")]


def _actions(app: typer.Typer, url: str | None, cluster: str | None, *, as_json: bool) -> Actions:
    from zmqagents.cli.job_actions import Actions
    from zmqagents.cli.store import StoreTarget

    if url in {state.value for state in JobState}:
        raise typer.BadParameter(
            f"expected the store's URL; to select jobs, write --status {url}", param_hint="--state"
        )
    return Actions(StoreTarget(url, cluster), _subject_of(app), as_json=as_json)


def _add_list_command(app: typer.Typer, text: str, narrowed: type[Filters], examples: list[str]) -> None:
    @app.command("list", help=text, epilog=_examples(*examples))
    @takes_options("filters", narrowed)
    def command(
        *,
        prefix: Prefix = "",
        filters: Filters,
        limit: Limit = 1_000,
        url: StoreUrl = None,
        cluster: Cluster = None,
        as_json: AsJson = False,
        verbose: Verbose = False,
    ) -> None:
        selection = filters.select(prefix)
        run(_actions(app, url, cluster, as_json=as_json).list(selection, limit), as_json=as_json, verbose=verbose)


_add_list_command(
    jobs,
    "List jobs, in the order of their submission.",
    JobFilters,
    [
        "jobs list --contains order-17",
        "jobs list --user ann --status failed",
        "jobs list researcher/ --since 2h --json",
    ],
)
_add_list_command(
    dead_letters,
    "List dead letters, and why each one failed.",
    DeadLetterFilters,
    ["dead-letters list", "dead-letters list parser/ --kind event --json"],
)
_add_list_command(
    events,
    "List waiting durable and outbox events, one line per recipient.",
    Filters,
    ["events list", "events list billing/ --message-type Order --json"],
)


@jobs.command("check", epilog=_examples("jobs check app:setup", "jobs check app:setup shop/ --export backup.jsonl"))
def check_jobs(
    *,
    setup: Setup,
    prefix: Prefix = "",
    export: Annotated[
        str | None, typer.Option(metavar="FILE", help="Read this output of `state export`; - for the standard input.")
    ] = None,
    timeout: Annotated[float, typer.Option(metavar="S", min=0.5, help="Seconds for each replay.")] = 30.0,
    allow_changed_arguments: Annotated[bool, typer.Option("--allow-changed-arguments", hidden=True)] = False,
    app_dir: AppDir = Path(),
    url: StoreUrl = None,
    cluster: Cluster = None,
    as_json: AsJson = False,
    verbose: Verbose = False,
) -> None:
    """Report the unfinished jobs that new code would stop.

    Replays each job on a private copy, as a worker would, until it would begin new work. Fails if a job would be
    blocked or stay blocked, its handler is gone or raises during the replay, or a stored value no longer loads.

    It runs no step, sends nothing, joins no cluster and writes nothing to the store. But the setup function and the
    code outside steps DO run, including `finally` blocks. The code after the last stored step runs only if the replay
    has yet to reach an earlier one. The setup gets default settings, and its calls are refused.

    A step with added=True returns None here. If the replay then differs, the job counts as not checked. So do turns of
    hosted agents, unregistered types, the steps and calls inside an unfinished step, and a replay that times out.

    It doesn't see the code that a job has yet to reach. Cancelled jobs pass, since no difference stops a clean-up.
    """
    from zmqagents.cli import job_check
    from zmqagents.cli.store import StoreTarget

    if allow_changed_arguments:
        raise typer.BadParameter(
            "--allow-changed-arguments was removed, since changed arguments now block a job. Give each step whose"
            " stored result should stand step.options(compare=False)"
        )
    if export is not None and url:
        raise typer.BadParameter("pass either --export or --state")
    target = StoreTarget(url, cluster)
    work = job_check.check_jobs(
        setup,
        app_dir.resolve(),
        target,
        export=export,
        prefix=prefix,
        timeout_s=timeout,
        as_json=as_json,
        verbose=verbose,
    )
    run(work, as_json=as_json, verbose=verbose)


@jobs.command(
    epilog=_examples(
        "jobs signal expenses/ann r-17 approval true",
        """jobs signal expenses/ann r-17 review '{"ok": true}' --message-type Review --signal-id mail-88""",
    )
)
def signal(
    *,
    agent: AgentArgument,
    message_id: MessageId,
    name: Annotated[str, typer.Argument(metavar="NAME", help="As in the job's wait_for_signal.")],
    value: Annotated[
        str, typer.Argument(metavar="VALUE", help="As JSON, such as true or '\"text\"'; - reads the standard input.")
    ] = "null",
    message_type: Annotated[
        str | None, typer.Option(metavar="NAME", help="The class of the value. The job fails if its host lacks it.")
    ] = None,
    signal_id: Annotated[str | None, typer.Option(metavar="ID", help="Makes a repeat harmless.")] = None,
    url: StoreUrl = None,
    cluster: Cluster = None,
    as_json: AsJson = False,
    verbose: Verbose = False,
) -> None:
    """Send a signal to a job that waits for it, now or later."""
    from zmqagents.cli.messages import read_signal

    work = _actions(jobs, url, cluster, as_json=as_json).signal
    run(work(agent, message_id, read_signal(name, value, message_type, signal_id)), as_json=as_json, verbose=verbose)


def _add_show_command(app: typer.Typer, text: str) -> None:
    example = f"{_SUBJECTS[app]} show researcher/alice r-17"

    @app.command("show", help=text, epilog=_examples(example, f"{example} --state redis://db.example --json"))
    def command(
        *,
        agent: AgentArgument,
        message_id: MessageId,
        url: StoreUrl = None,
        cluster: Cluster = None,
        as_json: AsJson = False,
        verbose: Verbose = False,
    ) -> None:
        actions = _actions(app, url, cluster, as_json=as_json)
        run(actions.show(agent, message_id, verbose=verbose), as_json=as_json, verbose=verbose)


def _add_bulk_command(app: typer.Typer, name: str, text: str, narrowed: type[Filters]) -> None:
    """Add a command on one message, or on all that match."""
    examples = "researcher/alice r-17", "researcher --message-type Report --since 2h", "researcher/alice --all"

    @app.command(
        name,
        help=f"{text}\n\nIf this is refused for one match, the command continues with the rest, and exits with 1.",
        epilog=_examples(*(f"{_SUBJECTS[app]} {name} {example}" for example in examples)),
    )
    @takes_options("filters", narrowed)
    def command(
        *,
        agent: Annotated[
            str | None, typer.Argument(metavar="TYPE[/KEY]", help="One agent. Without ID, TYPE means all its agents.")
        ] = None,
        message_id: Annotated[str | None, typer.Argument(metavar="ID", help="One, as `list` shows it.")] = None,
        everything: Annotated[bool, typer.Option("--all", help="All of them, or all of TYPE[/KEY].")] = False,
        filters: Filters,
        url: StoreUrl = None,
        cluster: Cluster = None,
        as_json: AsJson = False,
        verbose: Verbose = False,
    ) -> None:
        from zmqagents.runtime.api.administration import change_for, redo_from

        is_bulk = everything or filters != narrowed()
        if is_bulk == (message_id is not None):
            raise typer.BadParameter("pass either TYPE/KEY and ID, or filters or --all")
        # An unset shell variable must not select everything.
        if "" in (agent, filters.error, getattr(filters, "contains", None)):
            raise typer.BadParameter("TYPE/KEY and --error can't be empty, nor can --contains")
        rerun = filters.rerun if isinstance(filters, ResumeOptions) else None
        if rerun and is_bulk:
            raise typer.BadParameter("this option applies to a single job: pass TYPE/KEY and ID", param_hint="--rerun")
        actions = _actions(app, url, cluster, as_json=as_json)
        decision = filters.changed if isinstance(filters, ResumeOptions) else None
        change = change_for(
            name,
            _subject_of(app),
            rerun=rerun or (),
            changed="" if decision is None else decision.value,
            force=isinstance(filters, RetryOptions | DeadLetterRetryOptions) and filters.force,
            is_bulk=is_bulk,
        )
        if isinstance(filters, RetryOptions) and filters.from_step is not None:
            # With --all and --force, a forgotten filter must not redo every job that has ever succeeded.
            includes_succeeded = not is_bulk or filters.status is JobState.SUCCEEDED
            change = redo_from(filters.from_step, force=filters.force, includes_succeeded=includes_succeeded)
            if not (includes_succeeded or filters.status or as_json):
                typer.echo("succeeded jobs are left out; --status succeeded selects them", err=True)
        children = isinstance(filters, CancelOptions) and filters.children
        if agent is not None and message_id is not None:
            work = actions.change_one(change, agent, message_id, children=children)
        else:
            agent_type, _, key = (agent or "").partition("/")
            selection = filters.select(f"{agent_type}/" if agent else "", agent=agent if key else None)
            work = actions.change_all(change, selection, children=children)
        run(work, as_json=as_json, verbose=verbose)


_add_show_command(
    jobs,
    "Print a job's error, warnings, message, result and timeline.\n\n"
    "Its crashes are counted since the job last made progress.",
)
_add_bulk_command(jobs, "cancel", "Cancel unfinished jobs. Those with steps clean up once a host runs.", CancelOptions)
_add_bulk_command(
    jobs,
    "retry",
    "Queue failed or cancelled jobs again.\n\nSteps after a job's first wait run again, and all steps after a clean-up."
    " `show` lists them; `resume` continues a failed job without that. A retry that would repeat some finished steps"
    " and keep others needs --force.\n\nWith --from-step, earlier steps and waits stay. That also redoes a succeeded"
    " job, given its ID or --status succeeded.",
    RetryOptions,
)
_add_bulk_command(
    jobs,
    "resume",
    "Continue failed or blocked jobs, keeping their steps and signals.\n\nA job that is blocked because its replay"
    " differs only tries again, unless you pass --changed. With `keep`, stored results stand although their arguments"
    " differ, a renamed step takes the stored result, and steps that the code no longer reaches are skipped. With"
    " `run`, new steps and steps with other arguments run, so an effect may happen twice. With filters or --all,"
    " --changed leaves out the jobs that have no difference.",
    ResumeOptions,
)
_add_show_command(dead_letters, "Print a dead letter with its payload.")
_add_bulk_command(dead_letters, "retry", "Queue dead letters again.", DeadLetterRetryOptions)
_add_bulk_command(dead_letters, "resume", "As `retry`, but jobs keep their waits and signals.", DeadLetterFilters)
_add_bulk_command(dead_letters, "delete", "Delete dead letters.", DeadLetterFilters)
_add_show_command(events, "Print a waiting event with its payload.")
_add_show_command(reminders, "Print a reminder with its schedule and payload. ID is its name.")
_add_bulk_command(reminders, "cancel", "Delete reminders, such as one that setup no longer declares.", Filters)
