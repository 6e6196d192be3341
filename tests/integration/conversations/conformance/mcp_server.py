"""An MCP server over stdio."""

import os

from mcp.server.fastmcp import FastMCP

server = FastMCP(log_level="ERROR")


@server.tool()
def stock(item: str) -> str:
    """Reports the server's process id."""
    return f"<{item} {os.getpid()}>"


server.run()
