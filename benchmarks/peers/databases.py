"""The database of a job queue. Contenders with the same option ``engine`` get the same server and durability."""

from __future__ import annotations

import importlib
import tempfile
from contextlib import ExitStack

from .base import Address, Side


class Database(Side):
    """PostgreSQL and SQLite flush each commit; Redis flushes its log once a second."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._stack = ExitStack()
        if self.options["engine"] == "sqlite":
            folder = self._stack.enter_context(tempfile.TemporaryDirectory(prefix="zmqagents-bench-"))
            return {**address, "store": f"sqlite://{folder}/jobs.db"}
        servers = importlib.import_module("tests.databases")  # needs both client libraries
        if self.options["engine"] == "redis":
            server = servers.RedisServer("--appendonly", "yes", "--appendfsync", "everysec")
        else:
            server = servers.PostgresqlServer()
            command = [*server.command(), "-c", "fsync=on"]
            server.command = lambda: command
        self._stack.enter_context(servers.running(server))
        return {**address, "store": server.fresh_url()}

    async def stop(self) -> None:
        """See Side."""
        self._stack.close()
