"""Makes every command accept ``--cluster``, ``--seed`` and ``--state``, which ``zmqagents dev`` prints as one set.

Some commands only join the cluster, and others only open the store. Each ignores the option that it doesn't need.
With ``--state cluster``, one that opens the store finds its lender through the seeds.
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

hidden_seeds: ContextVar[Sequence[str] | None] = ContextVar("zmqagents_hidden_seeds", default=None)
"""The ``--seed`` options of the running command, if its function has no parameter for them."""


def accept_join_options(group: TyperGroup) -> None:
    """Add the missing option, hidden, to each command in the group and in its subgroups."""
    template = typer.Typer(add_completion=False)
    template.command()(_unused_options)
    state, seed = typer.main.get_command(template).params
    for command in _commands_in(group):
        names = {name for parameter in command.params for name in parameter.opts}
        if "--seed" in names and "--state" not in names:
            command.params.append(state)
        elif "--state" in names and "--seed" not in names:
            command.params.append(seed)
            command.callback = _hiding_seeds(command.callback)


def _unused_options(
    state: Annotated[str | None, typer.Option(hidden=True, expose_value=False)] = None,
    seed: Annotated[list[str] | None, typer.Option(hidden=True)] = None,
) -> None:
    """Declare the hidden options through a signature, since their constructor differs between typer's releases."""


def _commands_in(group: TyperGroup) -> Iterator[Any]:
    for command in group.commands.values():
        yield from _commands_in(command) if isinstance(command, TyperGroup) else [command]


def _hiding_seeds(callback: Callable[..., Any]) -> Callable[..., Any]:
    def run(*, seed: Sequence[str] | None, **given: Any) -> Any:
        # It would open this machine's default store, and its output would pass for that of the seed's cluster.
        if seed and not (given["url"] or os.environ.get(VARIABLES["state"])):
            raise typer.BadParameter("this command opens the store itself: name it with --state", param_hint="--seed")
        with setting(hidden_seeds, seed):
            return callback(**given)

    return run
