"""``zmqagents mcp``: the cluster's agents as Model Context Protocol tools, over standard input and output.

A process serves one client, and so has one conversation with each hosted agent, unless a call names another. A client
that reconnects starts a new process. Nothing that it sends identifies its user, so it gets a new conversation.

Event handlers and Protobuf messages are not exposed. A tool's name has at most 64 characters, and gets a digest as a
suffix if it is taken. Protocol revision 2026-07-28 needs SDK 2, with which ``autogen_ext.tools.mcp`` can't be imported.
"""

from __future__ import annotations

from collections.abc import Sequence

from zmqagents._extras import importing_extra
from zmqagents.cli.target import Target
from zmqagents.runtime.api.client import ZmqAgentRuntime, failing_promptly


async def serve(target: Target, agents: Sequence[str], *, timeout_s: float, wait_s: float) -> None:
    """Serve until the standard input ends. Raises ImportError if the SDK is missing."""
    with importing_extra("mcp"):
        from zmqagents.cli.mcp.catalog import ToolCatalog  # noqa: PLC0415 - an extra
        from zmqagents.cli.mcp.server import ToolServer  # noqa: PLC0415

    async with ZmqAgentRuntime(**target.guest_settings()) as runtime:
        with failing_promptly():
            await ToolServer(ToolCatalog(runtime, agents, timeout_s=timeout_s, wait_s=wait_s)).run()
