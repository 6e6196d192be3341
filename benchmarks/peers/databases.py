"""The database of a job queue. Contenders with the same option ``engine`` get the same server and durability."""

from __future__ import annotations

import asyncio
import importlib
import tempfile
import time
from contextlib import AsyncExitStack, suppress

import psutil

from benchmarks.serving import Command

from .base import LOCALHOST, Address, Side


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

    With the option ``delay_s``, PostgreSQL is behind a proxy that adds this time to each round trip. The option
    ``compression`` is that of its large values.
    """

    def commands(self) -> dict[str, Command]:
        """See Side."""
        own: dict[str, Command] = {
            "round_trips": self.round_trips,
            "sent_bytes": self.sent_bytes,
            "wal_bytes": self.wal_bytes,
        }
        return super().commands() | own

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
        if "delay_s" not in self.options:
            return {**address, "store": url}
        self._proxy = DelayingProxy(f"{server.folder}/.s.PGSQL.5432", self.options["delay_s"])
        listener = await asyncio.start_server(self._proxy.serve, LOCALHOST, 0)
        self._stack.callback(listener.close)
        place = f"host={LOCALHOST}&port={listener.sockets[0].getsockname()[1]}"
        return {**address, "store": url.replace(f"host={server.folder}", place), "direct_store": url}

    async def round_trips(self) -> int:
        """The round trips through the proxy so far."""
        return self._proxy.round_trips

    async def sent_bytes(self) -> int:
        """What clients have sent through the proxy so far."""
        return self._proxy.sent_bytes

    async def wal_bytes(self) -> int:
        """What PostgreSQL has written to its write-ahead log so far."""
        import psycopg  # noqa: PLC0415 - SQLite's contenders don't need it

        with psycopg.connect(self._url) as connection:
            [(position,)] = connection.execute("SELECT pg_current_wal_insert_lsn() - '0/0'")
        return int(position)


class DelayingProxy:
    """Forwards connections to a Unix socket, with half of the delay in each direction."""

    def __init__(self, path: str, delay_s: float) -> None:
        self._path = path
        self._delay_s = delay_s
        self.round_trips = 0
        """How often a client has begun to send, after connecting or after it had received something."""
        self.sent_bytes = 0

    async def serve(self, client_reader: asyncio.StreamReader, client_writer: asyncio.StreamWriter) -> None:
        """Forward one connection until both sides have closed it."""
        server_reader, server_writer = await asyncio.open_unix_connection(self._path)
        last_reader = None

        async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            nonlocal last_reader
            in_transit: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()
            delivering = asyncio.create_task(_deliver(in_transit, writer))
            with suppress(ConnectionError):
                while data := await reader.read(1 << 20):
                    if reader is client_reader:
                        self.sent_bytes += len(data)
                        self.round_trips += last_reader is not client_reader
                    last_reader = reader
                    in_transit.put_nowait((time.monotonic() + self._delay_s / 2, data))
            in_transit.put_nowait((0.0, b""))
            await delivering

        await asyncio.gather(forward(client_reader, server_writer), forward(server_reader, client_writer))


async def _deliver(in_transit: asyncio.Queue[tuple[float, bytes]], writer: asyncio.StreamWriter) -> None:
    """Write each chunk when it is due. An empty one closes the connection."""
    while True:
        due_s, data = await in_transit.get()
        if not data:
            writer.close()
            return
        await asyncio.sleep(due_s - time.monotonic())
        writer.write(data)
