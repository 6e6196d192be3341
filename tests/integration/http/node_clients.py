"""Runs the scripts that drive a protocol's own client in Node.js.

Loading a client takes longer than most tests, so they share one process, and each has a connection to it.
"""

import asyncio
import atexit
import contextlib
import os
import subprocess
from pathlib import Path

from tests.support.npm import node_modules
from tests.support.processes import Program
from tests.support.requirements import require_tool

_servers = {}


def port_of(script, name, packages):
    """Starts the server with these packages, unless it is running. A client's uncaught error may have ended it."""
    if name not in _servers or _servers[name][0].poll() is not None:
        node, modules = require_tool("node"), node_modules(name, packages)
        command = node, Path(__file__).with_name("node_server.cjs"), Path(__file__).with_name(script)
        environment = {**os.environ, "NODE_PATH": str(modules)}
        server = subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        atexit.register(server.communicate)
        _servers[name] = server, int(server.stdout.readline())
    return _servers[name][1]


class Connection:
    """Stands for the process of a ``Program``. The server's errors go to pytest's own standard error."""

    pid = "shared"

    def __init__(self, reader, writer):
        self.stdout, self.stdin, self.stderr = reader, writer, asyncio.StreamReader()
        self.stderr.feed_eof()

    def kill(self):
        with contextlib.suppress(OSError):  # the server has closed it
            self.stdin.write_eof()

    async def wait(self):
        pass


@contextlib.asynccontextmanager
async def node_client(script, name, *packages):
    """A new client of a script in this folder, with these npm packages, which are cached under ``name``."""
    port = await asyncio.to_thread(port_of, script, name, packages)
    program = Program(name, Connection(*await asyncio.open_connection("127.0.0.1", port, limit=4 << 20)))
    try:
        yield program
    finally:
        await program.end()
