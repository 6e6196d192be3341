"""``zmqagents approvals``: the inbox of all groups, for operators. It opens the store directly."""

# ruff: noqa: PLC0415 - as in main.py

from __future__ import annotations

import getpass
from typing import TYPE_CHECKING, Annotated

import typer

from zmqagents._text import abridged
from zmqagents.cli.options import AsJson, Verbose
from zmqagents.cli.session import CommandError, run
from zmqagents.cli.state import Cluster, Prefix, StoreUrl

if TYPE_CHECKING:
    from zmqagents.cli.store import StoreTarget
    from zmqagents.runtime.api.records import Payload

MAX_REQUEST_CHARS = 100

approvals = typer.Typer(
    no_args_is_help=True, rich_markup_mode=None, help="List and answer the requests that wait for approvers."
)


@approvals.command("list")
def list_approvals(
    *,
    prefix: Prefix = "",
    group: Annotated[str | None, typer.Option(metavar="NAME", help="Only the requests for this group.")] = None,
    url: StoreUrl = None,
    cluster: Cluster = None,
    as_json: AsJson = False,
    verbose: Verbose = False,
) -> None:
    """List the requests that wait for approvers, oldest first."""
    from zmqagents.cli.store import StoreTarget

    run(_list(StoreTarget(url, cluster), prefix, group, as_json=as_json), as_json=as_json, verbose=verbose)


@approvals.command(
    epilog="\b\nExamples:\n  zmqagents approvals answer ID true --user bob\n"
    """  zmqagents approvals answer ID '{"approved": false, "reason": "Over the limit"}'\n"""
)
def answer(
    *,
    identifier: Annotated[str, typer.Argument(metavar="ID", help="As `list` shows it.")],
    value: Annotated[str, typer.Argument(metavar="VALUE", help="As JSON, such as true; - reads the standard input.")],
    user: Annotated[
        str | None, typer.Option(metavar="ID", help="Who decides, for the record. The default is your login name.")
    ] = None,
    url: StoreUrl = None,
    cluster: Cluster = None,
    as_json: AsJson = False,
    verbose: Verbose = False,
) -> None:
    """Decide a request, as a member of its group. The first decision stands."""
    from zmqagents.cli.messages import read_signal
    from zmqagents.cli.store import StoreTarget

    payload = read_signal("answer", value, None, None).value
    if user == "":
        raise typer.BadParameter("it is empty", param_hint="--user")
    work = _answer(StoreTarget(url, cluster), identifier, payload, user or _login_name(), as_json=as_json)
    run(work, as_json=as_json, verbose=verbose)


def _login_name() -> str:
    try:
        return getpass.getuser()
    except KeyError, OSError:  # as in a container with an arbitrary user id
        raise typer.BadParameter("this process has no login name, so name the approver", param_hint="--user") from None


async def _list(target: StoreTarget, prefix: str, group: str | None, *, as_json: bool) -> None:
    from msgspec import to_builtins

    from zmqagents.cli.output import format_time, print_json, print_note, print_table
    from zmqagents.runtime.api.inspection import list_requests

    async with target.opened() as (store, name):
        await store.open()  # reads its clock
        requests = [request for request in await list_requests(store, prefix) if group in (None, request.approvers)]
    if as_json:
        print_json({"store": name, "approvals": to_builtins(requests)})
    elif requests:
        rows = [
            (
                request.id,
                request.approvers or "",
                request.user or "-",
                format_time(request.created or ""),
                request.agent,
                abridged(request.description, MAX_REQUEST_CHARS),
            )
            for request in requests
        ]
        print_table(("ID", "GROUP", "USER", "ASKED", "AGENT", "REQUEST"), rows)
        for request in requests:
            if request.note is not None:
                print_note(f"{request.id}: {request.note}")
    else:
        print_note(
            f"no request waits for approvers in {name}. Requests to a conversation's own user aren't listed:"
            " `zmqagents inspect NAME/CONVERSATION` shows them"
        )


async def _answer(target: StoreTarget, identifier: str, payload: Payload, user: str, *, as_json: bool) -> None:
    from zmqagents.cli.output import print_json
    from zmqagents.errors import JobNotFoundError, NotApproverError
    from zmqagents.runtime.api.administration import Operator

    async with target.opened() as (store, name):
        await store.open()  # reads its clock
        try:
            request = (await Operator(store, name).answer(identifier, payload, user)).request
        except JobNotFoundError as error:
            raise CommandError(str(error)) from None
        except NotApproverError as error:
            raise CommandError(f"{error}: name another with --user") from None
    if as_json:
        print_json({"answered": {"id": identifier, "user": user, "agent": request.approval.guard.agent}})
    else:
        typer.echo(f"answered {identifier} as {user!r}")
