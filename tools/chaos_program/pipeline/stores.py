"""The store of a run, and its faults."""

from __future__ import annotations

import asyncio
import sqlite3
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, contextmanager, suppress
from pathlib import Path

import psycopg
import redis

from tests.support.databases import PostgresqlServer, RedisServer, Server, running
from tools.chaos_program.pipeline.network import WORKER_HOSTS
from tools.chaos_program.site import START_S

_REFUSE_WRITES = """
CREATE OR REPLACE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN {} RETURN NEW; END';
DO $$ DECLARE name text; BEGIN
    FOR name IN SELECT tablename FROM pg_tables WHERE schemaname = current_schema()
        AND NOT EXISTS (SELECT FROM pg_trigger WHERE tgname = 'refuse' AND tgrelid = tablename::regclass)
    LOOP
        EXECUTE format('CREATE TRIGGER refuse BEFORE INSERT OR UPDATE ON %I FOR ROW EXECUTE FUNCTION refuse()', name);
        COMMIT;
    END LOOP;
END $$
"""


class StoreProxy:
    """One host's path to a database server's socket."""

    def __init__(self, target: Path, host: str) -> None:
        self._target = target
        self.path = target.parent / host / target.name
        self._passes = asyncio.Event()
        self._passes.set()
        self._resets = False
        self._writers: set[asyncio.StreamWriter] = set()

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[None]:
        """Accept connections at ``path``."""
        self.path.parent.mkdir()
        async with await asyncio.start_unix_server(self._connect, self.path):
            try:
                yield
            finally:
                self._close_connections()

    async def cut(self, duration_s: float, *, hangs: bool) -> None:
        """Delay all data until the end, as a lost route does, or reset every connection."""
        if hangs:
            self._passes.clear()
        else:
            self._resets = True
            self._close_connections()
        try:
            await asyncio.sleep(duration_s)
        finally:
            self._resets = False
            self._passes.set()

    def _close_connections(self) -> None:
        for writer in self._writers:
            writer.transport.abort()

    async def _connect(self, requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        with closing(client), suppress(OSError, asyncio.CancelledError):
            responses, server = await asyncio.open_unix_connection(self._target)
            with closing(server):
                if not self._resets:
                    await asyncio.gather(self._copy(requests, server), self._copy(responses, client))

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writers.add(writer)
        with closing(writer), suppress(OSError):
            while data := await reader.read(1 << 20):
                await self._passes.wait()
                writer.write(data)
        self._writers.remove(writer)


class ServerStore:
    """Redis or PostgreSQL."""

    can_fill = True

    def __init__(self, server: Server) -> None:
        self._server = server
        self.url = server.fresh_url()
        socket = server.folder / ("socket" if isinstance(server, RedisServer) else ".s.PGSQL.5432")
        self.proxies = {host: StoreProxy(socket, host) for host in WORKER_HOSTS}

    def url_for(self, host: str) -> str:
        """Through the host's proxy."""
        return self.url.replace(str(self._server.folder), str(self.proxies[host].path.parent))

    async def interrupt(self, duration_s: float) -> None:
        """Kill the server, and restart it later."""
        async with self._server.down():
            await asyncio.sleep(duration_s)

    async def fill(self, duration_s: float) -> None:
        """Refuse every write but deletions."""
        await asyncio.to_thread(self._set_full, is_full=True)
        await asyncio.sleep(duration_s)
        await asyncio.to_thread(self._set_full, is_full=False)

    def _set_full(self, *, is_full: bool) -> None:
        if isinstance(self._server, RedisServer):
            with redis.Redis.from_url(self.url) as client:
                client.config_set("maxmemory", int(is_full))
            return
        with psycopg.connect(self.url, autocommit=True) as connection:  # a full disk could also stop the server
            for statement in _REFUSE_WRITES.format("RAISE disk_full;" if is_full else "").split(";\n", 1):
                connection.execute(statement.encode())


class FileStore:
    """SQLite. All workers reach it, or none."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.url = f"sqlite://{folder}/state.db"
        self.proxies: dict[str, StoreProxy] = {}
        self.can_fill = folder.is_mount()

    def url_for(self, _host: str) -> str:
        """The same for all."""
        return self.url

    async def interrupt(self, duration_s: float) -> None:
        """Hold the write lock."""
        with closing(sqlite3.connect(self._folder / "state.db", timeout=START_S)) as connection:
            connection.execute("BEGIN EXCLUSIVE")
            await asyncio.sleep(duration_s)

    async def fill(self, duration_s: float) -> None:
        """Take the disk's free space, also what the store releases meanwhile."""
        ballast = self._folder / "ballast"
        with closing(sqlite3.connect(self._folder / "state.db", timeout=START_S)) as connection:
            connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")  # or writes would reuse the log's space
        with ballast.open("wb", buffering=0) as file:
            for _ in range(int(duration_s * 10)):
                with suppress(OSError):
                    while file.write(bytes(1 << 16)):
                        pass
                await asyncio.sleep(0.1)
        ballast.unlink()


@contextmanager
def _small_disk(folder: Path) -> Iterator[None]:
    """Without the permission to mount one, the folder stays as it is."""
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64m", "tmpfs", folder], capture_output=True, check=False)
    try:
        yield
    finally:
        if folder.is_mount():
            subprocess.run(["umount", "--lazy", folder], check=True)


@asynccontextmanager
async def new_store(engine: str, folder: Path, *, may_fill: bool) -> AsyncIterator[ServerStore | FileStore]:
    """An empty store for one run."""
    async with AsyncExitStack() as stack:
        if engine == "sqlite":
            (folder / "store").mkdir()
            if may_fill:
                stack.enter_context(_small_disk(folder / "store"))
            yield FileStore(folder / "store")
            return
        store = ServerStore(stack.enter_context(running(RedisServer() if engine == "redis" else PostgresqlServer())))
        for proxy in store.proxies.values():
            await stack.enter_async_context(proxy.serving())
        yield store
