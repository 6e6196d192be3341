"""An MCP server over stdio: ``mcp_server.py FOLDER``. It notes its process id there, and starts once ``go`` exists."""

import asyncio
import os
import sys
import time
from pathlib import Path

if __name__ == "__main__":
    folder = Path(sys.argv[1])
    (folder / f"{os.getpid()}.pid").touch()

    from mcp.server.fastmcp import FastMCP

    server = FastMCP(log_level="ERROR")

    @server.tool()
    async def search(task: str) -> str:
        if task == "wait":
            (folder / "searching").touch()
            await asyncio.Event().wait()
        return "found"

    while not (folder / "go").exists():
        time.sleep(0.01)
    server.run()
