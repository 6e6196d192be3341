"""``zmqagents jobs check``: sets the application up in isolation, and prints what ``runtime/job_check`` finds."""

from __future__ import annotations

import logging
import os
import shutil
import signal
import sys
import tempfile
import textwrap
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager, redirect_stdout
from dataclasses import asdict
from pathlib import Path

import typer

from zmqagents._secrets import redacted
from zmqagents._text import counted, printable
from zmqagents.cli.backup import load_export
from zmqagents.cli.output import INDENT, print_json, progress
from zmqagents.cli.session import FAILED, CommandError
from zmqagents.cli.store import StoreTarget
from zmqagents.config import VARIABLES
from zmqagents.conversations.hosting.agent import ConversationAgent
from zmqagents.errors import ConfigError
from zmqagents.runner.loading import describe_error, enter_setup, load
from zmqagents.runtime.api.job_check import Group, IsolatedRuntime, JobChecker, charge_running_replay
from zmqagents.state import open_store
from zmqagents.state.urls import url_of

SAMPLE_S = 0.25  # between checks of which handler holds the event loop
_ROLLBACK_ADVICE = "Before a rollback, let the jobs that took a patch finish, or keep its guard and new branch."
_HEADINGS = {"error": "error", "note": "note", "unchecked": "not checked"}


async def check_jobs(
    setup: str,
    app_dir: Path,
    target: StoreTarget,
    *,
    export: str | None,
    prefix: str,
    timeout_s: float,
    as_json: bool,
    verbose: bool,
) -> None:
    """Check the jobs of a store or an export, and print the findings. Raises typer.Exit if a job would stop."""
    async with AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="zmqagents-")))
        if export is not None:
            target = StoreTarget(f"{url_of(folder / 'export.db')}?synchronous=normal", None)
            await load_export(target, export, partial=False, max_line_chars=sys.maxsize, is_private=True)
        source, name = await stack.enter_async_context(target.opened(read_only=True))
        await source.open()

        _hide_cluster()
        stack.enter_context(redirect_stdout(sys.stderr))  # the application's prints would corrupt --json
        runtime = IsolatedRuntime(open_store(f"{url_of(folder / 'copy.db')}?synchronous=normal"))
        stack.push_async_callback(runtime.close)
        checker = JobChecker(source, runtime, await runtime.isolate(), timeout_s, conversation_class=ConversationAgent)
        sys.path.insert(0, str(app_dir))
        try:
            await enter_setup(stack, load(setup), runtime, setup)
        except ConfigError:
            raise
        except (Exception, SystemExit) as error:  # noqa: BLE001 - the application may raise anything
            raise CommandError(f"{setup} has failed, so no job was checked:\n{describe_error(error)}") from None
        if not verbose:  # a copy's attempt logs what would happen to the job as if it had happened
            logging.disable()
            stack.callback(logging.disable, logging.NOTSET)
        with progress("checked") as advance, _interrupting_blockers():
            await checker.run(prefix, advance)

    counts = checker.counts
    groups = sorted(checker.groups.values(), key=lambda group: (group.level, -group.count))
    if as_json:
        print_json({"store": export or name, "jobs": counts.total(), **counts, "findings": list(map(asdict, groups))})
    else:
        summary = "{passed:,} passed, {broken:,} would stop, {unchecked:,} not checked".format_map(counts)
        advice = [_ROLLBACK_ADVICE] if any(group.is_rollback for group in groups) else []
        typer.echo("\n\n".join([*map(_paragraph, groups), *advice, f"{counted(counts.total(), 'job')}: {summary}"]))
    if counts["broken"]:
        raise typer.Exit(FAILED)


def _hide_cluster() -> None:
    """Keep a runtime or client that the application creates itself from the environment's cluster and store."""
    os.environ.update(dict.fromkeys([*VARIABLES.values(), "ZMQAGENTS_CLUSTER_KEY_FILE"], ""))
    os.environ.update(ZMQAGENTS_DISCOVERY="none", ZMQAGENTS_STATE="memory")


@contextmanager
def _interrupting_blockers() -> Iterator[None]:
    """Apply the time limit to handlers that block the event loop. Windows has no signal for that."""
    if sys.platform != "win32":
        signal.signal(signal.SIGALRM, lambda *_: charge_running_replay(SAMPLE_S))
        signal.setitimer(signal.ITIMER_REAL, SAMPLE_S, SAMPLE_S)
    try:
        yield
    finally:
        if sys.platform != "win32":
            signal.setitimer(signal.ITIMER_REAL, 0)


def _paragraph(group: Group) -> str:
    """Return a group's lines. Its job is written as ``jobs show`` takes it."""
    file = (group.file or "").removeprefix(f"{Path.cwd()}{os.sep}")
    site = f" at {file}:{group.line}" if file else ""
    heading = f"{_HEADINGS[group.level]}{site}: {counted(group.count, 'job')}, such as {group.agent} {group.job_id}"
    width = shutil.get_terminal_size().columns if sys.stdout.isatty() else sys.maxsize
    lines = textwrap.wrap(redacted(group.text), width, initial_indent=INDENT, subsequent_indent=INDENT)
    return "\n".join(map(printable, [heading, *lines]))
