"""The commands of ``zmqagents state``: their arguments and help. ``state_actions.py`` does the work."""

# ruff: noqa: PLC0415 - as in main.py

from __future__ import annotations

from typing import Annotated

import typer

from zmqagents.cli.options import AsJson, Verbose
from zmqagents.cli.session import run
from zmqagents.cli.target import Target, takes_target

app = typer.Typer(no_args_is_help=True, rich_markup_mode=None)

# A line with a backspace keeps click from joining the lines after it.
_LIST_EXAMPLES = """\b
Examples:
  zmqagents state list
  zmqagents state list cart/ --state redis://db.example
  zmqagents state list --reminders
  zmqagents state list --json | jq -r '.agents[].agent'
"""
_SHOW_EXAMPLES = """\b
Examples:
  zmqagents state show cart/4711
  zmqagents state show cart/4711 --json | jq .state.items
"""
_FORGET_EXAMPLES = """\b
Examples:
  zmqagents state forget cart/4711
  zmqagents state forget --user ann
  zmqagents state list old/ --json | jq -r '.agents[].agent' | xargs zmqagents state forget
"""
_RESET_EXAMPLES = """\b
Examples:
  zmqagents state reset support/c1 --cluster shop
"""
_CLAIM_EXAMPLES = """\b
Examples:
  zmqagents state claim production --state postgresql://db.example/shop
  zmqagents state claim
  zmqagents state claim production --release
"""
_EXPORT_EXAMPLES = """\b
Examples:
  zmqagents state export --output states.jsonl
  zmqagents state export cart/ --cluster shop --output carts.jsonl
  zmqagents state export --user ann --output ann.jsonl
"""
_IMPORT_EXAMPLES = """\b
Examples:
  zmqagents state import states.jsonl
  zmqagents state export | zmqagents state import - --state postgresql://db.example/shop
"""

StoreUrl = Annotated[
    str | None,
    typer.Option(
        "--state",
        metavar="URL",
        help="The store: sqlite:///PATH, cluster for the file of a running member, redis://HOST or"
        " postgresql://HOST/DATABASE. Default: ZMQAGENTS_STATE, or the file that create_distributed_runtime uses for"
        " the cluster.",
    ),
]
Cluster = Annotated[
    str | None,
    typer.Option("--cluster", metavar="NAME", help="Selects the default store. Default: ZMQAGENTS_CLUSTER."),
]
Prefix = Annotated[
    str, typer.Argument(metavar="[PREFIX]", help="Only agents whose TYPE/KEY has this prefix.", show_default=False)
]


@app.callback()
def state() -> None:
    """Inspect, export, import and delete persisted state.

    Agents may be running. One whose state is changed here continues with the new state, and its current call may fail
    with StateError.
    """


@app.command("list", epilog=_LIST_EXAMPLES)
def list_(
    *,
    prefix: Prefix = "",
    reminders: Annotated[bool, typer.Option("--reminders", help="List pending reminders.")] = False,
    url: StoreUrl = None,
    cluster: Cluster = None,
    as_json: AsJson = False,
    verbose: Verbose = False,
) -> None:
    """List the agents that have a state, or their reminders."""
    from zmqagents.cli import state_actions
    from zmqagents.cli.store import StoreTarget

    shown = state_actions.list_reminders if reminders else state_actions.list_agents
    run(shown(StoreTarget(url, cluster), prefix, as_json=as_json), as_json=as_json, verbose=verbose)


@app.command(epilog=_SHOW_EXAMPLES)
def show(
    *,
    agent: Annotated[str, typer.Argument(metavar="TYPE/KEY", help="The agent; without /KEY its key is 'default'.")],
    url: StoreUrl = None,
    cluster: Cluster = None,
    as_json: AsJson = False,
    verbose: Verbose = False,
) -> None:
    """Print the state of an agent: what its save_state() has returned."""
    from zmqagents.cli import state_actions
    from zmqagents.cli.store import StoreTarget

    run(state_actions.show_agent(StoreTarget(url, cluster), agent, as_json=as_json), as_json=as_json, verbose=verbose)


@app.command(epilog=_FORGET_EXAMPLES)
def forget(
    *,
    agents: Annotated[
        list[str] | None, typer.Argument(metavar="[TYPE/KEY...]", help="The agents.", show_default=False)
    ] = None,
    user: Annotated[
        str | None, typer.Option(metavar="ID", help="Instead: this user's agents, and their jobs and events anywhere.")
    ] = None,
    url: StoreUrl = None,
    cluster: Cluster = None,
    as_json: AsJson = False,
    verbose: Verbose = False,
) -> None:
    """Delete agents' states, reminders, jobs and event receipts.

    Each agent is recreated by its next message. Deletes nothing if one of them is unknown.

    With --user, some data remains. What your code has stored in shared agents, their reminders, or conversations
    without user_key stays until you delete it. Backups, logs, traces and the database's free pages last as you have
    configured them.

    A shared persisted agent keeps its responses to the user's calls for about eleven minutes. The user's signals to
    other users' jobs, and their id on requests that they have decided, last as long as that job or conversation. Events
    that are being handled stay until their handlers end.
    """
    from zmqagents.cli import state_actions
    from zmqagents.cli.store import StoreTarget

    if user == "" or bool(agents) == (user is not None):
        raise typer.BadParameter("write either agents as TYPE/KEY, or --user ID")
    target = StoreTarget(url, cluster)
    if user is None:
        work = state_actions.forget_agents(target, agents or (), as_json=as_json)
    else:
        work = state_actions.forget_user(target, user, as_json=as_json)
    run(work, as_json=as_json, verbose=verbose)


@app.command(epilog=_RESET_EXAMPLES)
@takes_target
def reset(
    *,
    agent: Annotated[str, typer.Argument(metavar="TYPE/KEY", help="The conversation, as `state list` shows it.")],
    target: Target,
    timeout: Annotated[float, typer.Option(metavar="S", min=0.001, help="Seconds to wait for a running turn.")] = 60.0,
    as_json: AsJson = False,
    verbose: Verbose = False,
) -> None:
    """Make a conversation's agent start afresh.

    The history, the title, the metadata and the persisted fields stay, and open requests are dismissed. This command
    joins the cluster, so a host of the agent must be running.
    """
    from zmqagents.cli import state_actions

    run(state_actions.reset_conversation(target, agent, timeout, as_json=as_json), as_json=as_json, verbose=verbose)


@app.command(epilog=_CLAIM_EXAMPLES)
def claim(
    *,
    owner: Annotated[
        str | None, typer.Argument(metavar="[CLUSTER]", help="The owner. Default: print it.", show_default=False)
    ] = None,
    release: Annotated[
        bool, typer.Option("--release", help="Let any cluster start, until one has claimed it.")
    ] = False,
    url: StoreUrl = None,
    cluster: Cluster = None,
    as_json: AsJson = False,
    verbose: Verbose = False,
) -> None:
    """Print which cluster owns the store, or move that claim.

    The first named cluster claims a store by itself. Processes of other clusters refuse to start. Within ten seconds of
    a move, running ones leave jobs, reminders and stored events alone.

    To rename a cluster, claim the store for the new name. For a blue-green deploy, drop the claim with --release, start
    the new cluster, and claim the store for it.
    """
    from zmqagents.cli import state_actions
    from zmqagents.cli.store import StoreTarget

    work = state_actions.claim_store(StoreTarget(url, cluster), owner, release=release, as_json=as_json)
    run(work, as_json=as_json, verbose=verbose)


@app.command(epilog=_EXPORT_EXAMPLES)
def export(
    *,
    prefix: Prefix = "",
    user: Annotated[
        str | None, typer.Option(metavar="ID", help="Instead: a copy of this user's data, to read, not to import.")
    ] = None,
    output: Annotated[
        str,
        typer.Option(
            metavar="FILE",
            show_default=False,
            help="Write to a file that only you can read, instead of printing. Only a complete export replaces it.",
        ),
    ] = "-",
    url: StoreUrl = None,
    cluster: Cluster = None,
    verbose: Verbose = False,
) -> None:
    """Print all states, reminders and jobs, each as one line of JSON.

    With --user, a line with `agent` holds one of the user's agents or conversations: its `state`, and any `title` and
    `metadata`. A conversation's turns are under `latest_turns` in its state, newest first. Older ones, and the whole
    of each that is `archived` there, follow as lines with `turn`. A line with `job` or `reminder` has a message and its
    result. Jobs at the user's own agents also list their steps.

    That copy is not a backup. It lacks events, the states of shared agents, and jobs that ran there without a user.
    """
    from zmqagents.cli import backup
    from zmqagents.cli.store import StoreTarget

    if user == "" or (prefix and user is not None):  # an unset shell variable must not select everybody
        raise typer.BadParameter("write either a prefix, or --user ID")
    target = StoreTarget(url, cluster)
    work = backup.export_states(target, prefix, output) if user is None else backup.export_user(target, user, output)
    run(work, verbose=verbose)


@app.command("import", epilog=_IMPORT_EXAMPLES)
def import_(
    *,
    file: Annotated[str, typer.Argument(metavar="FILE", help="An export file; - reads the standard input.")],
    partial: Annotated[
        bool, typer.Option("--partial", help="Accept empty input, or an export that lacks its end.")
    ] = False,
    max_line: Annotated[int, typer.Option(metavar="MIB", min=1, help="The longest line to accept.")] = 256,
    url: StoreUrl = None,
    cluster: Cluster = None,
    as_json: AsJson = False,
    verbose: Verbose = False,
) -> None:
    """Import exported states, reminders and jobs into a store.

    Nothing is written unless all lines are valid and the export has its end. Other missing lines cause a warning.

    Existing data of the same agents is replaced, and so is the store's claim if the export has one. An interrupted
    import is safe to retry. Due reminders are delivered once a host of their agents starts or stops.

    In a read-only container, point TMPDIR at a volume, or the input is buffered in memory.
    """
    from zmqagents.cli import backup
    from zmqagents.cli.store import StoreTarget

    store = StoreTarget(url, cluster)
    work = backup.import_states(store, file, partial=partial, max_line_chars=max_line << 20, as_json=as_json)
    run(work, as_json=as_json, verbose=verbose)
