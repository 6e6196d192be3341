"""Runs the scripts that drive a protocol's own client in Node.js."""

import asyncio
import contextlib
import os
import subprocess
from functools import partial
from pathlib import Path

from tests.support.cache import cached
from tests.support.processes import Program
from tests.support.requirements import require_tool


def install(packages, folder):
    folder.mkdir()
    options = ["--prefix", folder, "--no-package-lock", "--ignore-scripts", "--no-audit", "--no-fund", "--silent"]
    subprocess.run([require_tool("npm"), "install", *options, *packages], check=True)


@contextlib.asynccontextmanager
async def node_client(script, name, *packages):
    """Runs a script of this folder with these npm packages, which are cached under ``name``."""
    node, modules = require_tool("node"), cached(name, partial(install, packages)) / "node_modules"
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    # Otherwise a quarter of a short run goes into optimizing the WebAssembly of fetch's HTTP parser.
    command = node, "--liftoff-only", Path(__file__).with_name(script)
    process = await asyncio.create_subprocess_exec(
        *command, env={**os.environ, "NODE_PATH": str(modules)}, limit=4 << 20, **pipes
    )
    program = Program(name, process)
    try:
        yield program
    finally:
        await program.end()
