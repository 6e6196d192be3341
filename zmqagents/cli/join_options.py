"""Makes every command accept ``--cluster``, ``--seed`` and ``--state``, which ``zmqagents dev`` prints as one set.

Some commands only join the cluster, and others only open the store. The first ignore ``--state``. The others need
``--seed`` and ``--key-file`` only to find the lender of ``--state cluster``.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

from zmqagents._tasks import setting
from zmqagents.config import VARIABLES

lender_options: ContextVar[tuple[list[str] | None, str | None]] = ContextVar("zmqagents_lender", default=(None, None))
"""The seeds and the key file of the running command, if its function has no parameters for them."""


def accept_join_options(group: TyperGroup) -> None:
    """Add the missing options to each command in the group and in its subgroups."""
    template = typer.Typer(add_completion=False)
    template.command()(_added_options)
    state, seed, key_file = typer.main.get_command(template).params
    for command in _commands_in(group):
        names = {name for parameter in command.params for name in parameter.opts}
        if "--seed" in names and "--state" not in names:
            command.params.append(state)
        elif "--state" in names and "--seed" not in names:
            command.params += [seed, key_file]
            command.callback = _taking_lender_options(command.callback)


def _added_options(
    state: Annotated[str | None, typer.Option(hidden=True, expose_value=False)] = None,
    seed: Annotated[
        list[str] | None, typer.Option(metavar="tcp://HOST:PORT", help="With --state cluster: a peer's address.")
    ] = None,
    key_file: Annotated[
        str | None, typer.Option(metavar="PATH", help="With --state cluster: the file with the cluster key.")
    ] = None,
) -> None:
    """Declare the options through a signature, since their constructor differs between typer's releases."""


def _commands_in(group: TyperGroup) -> Iterator[Any]:
    for command in group.commands.values():
        yield from _commands_in(command) if isinstance(command, TyperGroup) else [command]


def _taking_lender_options(callback: Callable[..., Any]) -> Callable[..., Any]:
    def run(*, seed: Sequence[str] | None, key_file: str | None, **given: Any) -> Any:
        # It would open this machine's default store, and its output would pass for that of the seed's cluster.
        if seed and not (given["url"] or os.environ.get(VARIABLES["state"])):
            raise typer.BadParameter("this command opens the store itself: name it with --state", param_hint="--seed")
        with setting(lender_options, (list(seed or ()) or None, key_file)):
            return callback(**given)

    return run
