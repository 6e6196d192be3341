"""AG-UI's own client, in Node.js."""

import asyncio
import contextlib
import os
import subprocess
from functools import partial
from pathlib import Path

from tests.cache import cached
from tests.integration.processes import Program
from tests.requirements import require_tool

VERSION = "1.0.5"
COPILOTKITS_VERSION = "1.0.2"


def install(version, folder):
    folder.mkdir()
    options = ["--prefix", folder, "--no-package-lock", "--ignore-scripts", "--no-audit", "--no-fund", "--silent"]
    subprocess.run([require_tool("npm"), "install", *options, f"@ag-ui/client@{version}"], check=True)


@contextlib.asynccontextmanager
async def ag_ui_client(version=VERSION):
    """``ask("run", ...)`` starts a run; with ``open`` in a new client, as after a reload."""
    node, packages = require_tool("node"), cached(f"ag-ui-client-{version}", partial(install, version)) / "node_modules"
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    script = Path(__file__).with_name("ag_ui_client.cjs")
    process = await asyncio.create_subprocess_exec(
        node, script, env={**os.environ, "NODE_PATH": str(packages)}, limit=4 << 20, **pipes
    )
    program = Program("@ag-ui/client", process)
    try:
        yield program
    finally:
        await program.end()


def texts(report):
    return [message.get("content") for message in report["messages"]]


def cards(report):
    """Each tool call's name and arguments, and the result if that follows it directly."""
    messages = report["messages"]
    found = []
    for message, following in zip(messages, [*messages[1:], {}], strict=True):
        for call in message.get("toolCalls", ()):
            result = following["content"] if following.get("toolCallId") == call["id"] else None
            found.append((call["function"]["name"], call["function"]["arguments"], result))
    return found


async def shown(page, *expected):
    """Waits until the client has exactly these messages."""
    while texts(await page.report("changed")) != list(expected):
        pass
