"""The arguments and help of ``zmqagents jobs`` and ``zmqagents dead-letters``. ``job_actions.py`` does the work."""

# ruff: noqa: PLC0415 - as in main.py

from __future__ import annotations

from enum import Enum
from typing import Annotated

import typer

from zmqagents.cli.options import AsJson, Verbose
from zmqagents.cli.session import run
from zmqagents.cli.state import Cluster, Prefix, StoreUrl

jobs = typer.Typer(
    no_args_is_help=True, rich_markup_mode=None, help="List, show, cancel and retry the jobs in a store."
)
dead_letters = typer.Typer(
    no_args_is_help=True,
    rich_markup_mode=None,
    help="List, show, retry and delete the messages that could not be handled.",
)

Limit = Annotated[int, typer.Option("--limit", metavar="N", min=0, help="Only the newest N; 0 for all.")]


class JobState(str, Enum):
    """The states of a job."""

    QUEUED = "queued"
    RUNNING = "running"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    CANCELLED = "cancelled"


def _examples(*lines: str) -> str:
    return "\b\nExamples:\n" + "".join(f"  zmqagents {line}\n" for line in lines)


@jobs.command("list", epilog=_examples("jobs list", "jobs list researcher/ --status failed --json"))
def list_jobs(
    *,
    prefix: Prefix = "",
    status: Annotated[JobState | None, typer.Option("--status", help="Only jobs in this state.")] = None,
    limit: Limit = 1_000,
    url: StoreUrl = None,
    cluster: Cluster = None,
    as_json: AsJson = False,
    verbose: Verbose = False,
) -> None:
    """List jobs, in the order of their submission."""
    from zmqagents.cli.job_actions import Actions

    actions = Actions(url, cluster, dead_letters=False, as_json=as_json)
    run(actions.list(prefix, None if status is None else status.value, limit), as_json=as_json, verbose=verbose)


@dead_letters.command("list", epilog=_examples("dead-letters list", "dead-letters list parser/ --json"))
def list_dead_letters(
    *,
    prefix: Prefix = "",
    limit: Limit = 1_000,
    url: StoreUrl = None,
    cluster: Cluster = None,
    as_json: AsJson = False,
    verbose: Verbose = False,
) -> None:
    """List dead letters, and why each was given up."""
    from zmqagents.cli.job_actions import Actions

    actions = Actions(url, cluster, dead_letters=True, as_json=as_json)
    run(actions.list(prefix, None, limit), as_json=as_json, verbose=verbose)


def _add_command(app: typer.Typer, name: str, text: str) -> None:
    """Add a command on one message; it calls the method of ``Actions`` that has its name."""
    example = f"{'jobs' if app is jobs else 'dead-letters'} {name} researcher/alice r-17"

    @app.command(name, help=text, epilog=_examples(example, f"{example} --state redis://db.example --json"))
    def command(
        *,
        agent: Annotated[str, typer.Argument(metavar="TYPE/KEY", help="The agent; without /KEY its key is 'default'.")],
        message_id: Annotated[str, typer.Argument(metavar="ID", help="As `list` shows it.")],
        url: StoreUrl = None,
        cluster: Cluster = None,
        as_json: AsJson = False,
        verbose: Verbose = False,
    ) -> None:
        from zmqagents.cli.job_actions import Actions

        actions = Actions(url, cluster, dead_letters=app is dead_letters, as_json=as_json)
        run(getattr(actions, name)(agent, message_id), as_json=as_json, verbose=verbose)


_add_command(jobs, "show", "Print a job with its message, and its result or error.")
_add_command(jobs, "cancel", "Cancel a queued or running job. Its handler is stopped within seconds.")
_add_command(jobs, "retry", "Queue a failed or cancelled job again.")
_add_command(dead_letters, "show", "Print a dead letter with its payload.")
_add_command(dead_letters, "retry", "Queue a dead letter again.")
_add_command(dead_letters, "delete", "Delete a dead letter.")
