"""The database of a job queue. Contenders with the same option ``engine`` get the same server and durability."""

from __future__ import annotations

import importlib
import tempfile
from contextlib import AsyncExitStack, suppress

import psutil

from benchmarks.serving import Command

from .base import Address, Side


class ServerProcesses(Side):
    """A side whose child processes do the work."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._stack = AsyncExitStack()
        return address

    async def stop(self) -> None:
        """See Side."""
        await self._stack.aclose()

    async def cpu_s(self) -> float:
        """What its descendants have used so far, including those that have exited."""
        total_s = 0.0
        for process in psutil.Process().children(recursive=True):
            with suppress(psutil.NoSuchProcess):  # its parent has its time now
                times = process.cpu_times()
                total_s += times.user + times.system + times.children_user + times.children_system
        return total_s


class Database(ServerProcesses):
    """PostgreSQL and SQLite flush each commit; Redis flushes its log once a second.

    The option ``compression`` is that of PostgreSQL's large values.
    """

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"wal_bytes": self.wal_bytes}

    async def start(self, address: Address) -> Address:
        """See Side."""
        await super().start(address)
        if self.options["engine"] == "sqlite":
            folder = self._stack.enter_context(tempfile.TemporaryDirectory(prefix="zmqagents-bench-"))
            return {**address, "store": f"sqlite://{folder}/jobs.db"}
        servers = importlib.import_module("tests.support.databases")  # needs both client libraries
        if self.options["engine"] == "redis":
            server = servers.RedisServer("--appendonly", "yes", "--appendfsync", "everysec")
        else:
            server = servers.PostgresqlServer()
            command = [*server.command(), "-c", "fsync=on"]
            server.command = lambda: command
        self._stack.enter_context(servers.running(server))
        self._url = url = server.fresh_url()
        if "compression" in self.options:  # the URL ends with its `options`
            url += f"%20-cdefault_toast_compression%3D{self.options['compression']}"
        return {**address, "store": url}

    async def wal_bytes(self) -> int:
        """What PostgreSQL has written to its write-ahead log so far."""
        import psycopg  # noqa: PLC0415 - SQLite's contenders don't need it

        with psycopg.connect(self._url) as connection:
            [(position,)] = connection.execute("SELECT pg_current_wal_insert_lsn() - '0/0'")
        return int(position)
