"""The options and arguments that several commands share."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from inspect import Parameter, Signature, signature
from pathlib import Path
from typing import Annotated, Any

import typer

Cluster = Annotated[
    str | None,
    typer.Option("--cluster", metavar="NAME", help="Name of the cluster. Default: ZMQAGENTS_CLUSTER, or 'default'."),
]
Seeds = Annotated[
    list[str] | None,
    typer.Option("--seed", metavar="tcp://HOST:PORT", help="A peer's address; repeatable. Default: ZMQAGENTS_SEEDS."),
]
Discovery = Annotated[
    str | None, typer.Option("--discovery", metavar="mdns|none", help="Default: ZMQAGENTS_DISCOVERY, or 'mdns'.")
]
Interfaces = Annotated[
    list[str] | None,
    typer.Option(
        "--interface",
        metavar="PLACE",
        help="mDNS interfaces: loopback, all, an interface or an address; repeatable. Default: ZMQAGENTS_INTERFACES,"
        " or as --listen.",
    ),
]
Listen = Annotated[
    list[str] | None,
    typer.Option(
        "--listen",
        metavar="PLACE",
        help="Where to listen: loopback, all, an interface or an address; repeatable. Default: ZMQAGENTS_LISTEN, or"
        " loopback without a key and all with one.",
    ),
]
KeyFile = Annotated[
    str | None,
    typer.Option(
        "--key-file",
        metavar="PATH",
        help="File with the cluster key. Default: ZMQAGENTS_CLUSTER_KEY_FILE or ZMQAGENTS_CLUSTER_KEY.",
    ),
]
Setup = Annotated[
    str, typer.Argument(metavar="MODULE:FUNCTION", help="An `async def setup(runtime)` that registers agents.")
]
AppDir = Annotated[
    Path, typer.Option(metavar="PATH", exists=True, file_okay=False, help="Where to import MODULE from.")
]
AsJson = Annotated[bool, typer.Option("--json", help="Print one JSON document and nothing else.")]
Verbose = Annotated[bool, typer.Option("--verbose", "-v", help="Show tracebacks of remote exceptions, and the log.")]
MessageType = Annotated[
    str, typer.Option("--message-type", metavar="NAME", help="Type name of the message: its class's name.")
]
AgentArgument = Annotated[str, typer.Argument(metavar="TYPE/KEY", help="The agent; without /KEY its key is 'default'.")]

Command = Callable[..., None]


def takes_options(name: str, group: type) -> Callable[[Command], Command]:
    """Return a decorator that replaces a command's parameter ``name`` with a dataclass's fields, as options."""
    options = signature(group, eval_str=True).parameters

    def decorate(command: Command) -> Command:
        @wraps(command)
        def with_options(**given: Any) -> None:
            grouped = group(**{option: given.pop(option) for option in options})
            command(**{name: grouped}, **given)

        parameters: list[Parameter] = []
        for parameter in signature(command, eval_str=True).parameters.values():
            parameters += options.values() if parameter.name == name else [parameter]
        with_options.__signature__ = Signature(parameters)  # type: ignore[attr-defined]
        with_options.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
        return with_options

    return decorate
