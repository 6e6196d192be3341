"""``zmqagents mcp``: the cluster's agents as Model Context Protocol tools, over standard input and output."""

from __future__ import annotations

import importlib.util
from collections.abc import Sequence

import typer

from zmqagents.cli.output import print_note
from zmqagents.cli.session import FAILED
from zmqagents.cli.target import Target


async def serve(target: Target, agents: Sequence[str], *, timeout_s: float, wait_s: float) -> None:
    """Serve until the standard input ends. Raises typer.Exit if the SDK is missing."""
    if importlib.util.find_spec("mcp") is None:
        print_note("this command needs the Model Context Protocol SDK: pip install 'zmqagents[mcp]'")
        raise typer.Exit(FAILED)

    from zmqagents.cli.mcp.catalog import ToolCatalog, Visitor  # noqa: PLC0415 - the extra may be missing
    from zmqagents.cli.mcp.server import ToolServer  # noqa: PLC0415

    async with Visitor(**target.guest_settings()) as runtime:
        await ToolServer(ToolCatalog(runtime, agents, timeout_s=timeout_s, wait_s=wait_s)).run()
