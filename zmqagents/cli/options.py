"""The options shared by all commands that join a cluster."""

from __future__ import annotations

from typing import Annotated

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
AsJson = Annotated[bool, typer.Option("--json", help="Print one JSON document and nothing else.")]
Verbose = Annotated[bool, typer.Option("--verbose", "-v", help="Show tracebacks of remote exceptions, and the log.")]
MessageType = Annotated[
    str, typer.Option("--message-type", metavar="NAME", help="Type name of the message: its class's name.")
]
