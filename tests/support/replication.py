"""Database servers as production has them: replicas, sentinels, cluster nodes and a pooler; and a faulty connection."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
from contextlib import asynccontextmanager, contextmanager, suppress

import psycopg
import redis

from tests.support.databases import PostgresqlServer, RedisServer, Server
from tests.support.ports import free_port
from tests.support.requirements import require_tool
from zmqagents.state.postgresql_schema import TABLES

USER = "postgres" if os.geteuid() == 0 else None


def sql(url, statements):
    with psycopg.connect(url, autocommit=True) as db:
        cursor = db.execute(statements)
        return cursor.fetchall() if cursor.description else None


class TcpRedis(RedisServer):
    """Replication needs ports."""

    def __init__(self, *options):
        self.port = free_port()
        super().__init__("--bind", "127.0.0.1", "--port", str(self.port), "--repl-diskless-sync-delay", "0", *options)
        self.url = f"redis://127.0.0.1:{self.port}"

    def ask(self, *command):
        with redis.Redis.from_url(self.url) as client:
            return client.execute_command(*command)

    def is_replicating(self):
        return self.ask("INFO").get("master_link_status") == "up"


class ClusterNode(TcpRedis):
    def __init__(self, *options):
        self.bus_port = free_port()
        super().__init__("--cluster-enabled", "yes", "--cluster-port", str(self.bus_port), *options)


class Sentinel(TcpRedis):
    """Monitors ``primary`` as the service "shop"."""

    def __init__(self, primary):
        super().__init__()
        (self.folder / "conf").write_text(
            f"bind 127.0.0.1\nport {self.port}\nsentinel monitor shop 127.0.0.1 {primary.port} 1\n"
            "sentinel down-after-milliseconds shop 1000\nsentinel failover-timeout shop 2000\n"
        )

    def command(self):
        return [self._program, f"{self.folder}/conf", "--sentinel"]


class Standby(PostgresqlServer):
    def __init__(self, primary):
        Server.__init__(self, USER)
        self._programs = primary._programs
        self._url = f"postgresql://postgres@/postgres?host={self.folder}"
        copy = [f"{self._programs}/pg_basebackup", "-d", primary._url, "-D", f"{self.folder}/data", "-RN", "-c", "fast"]
        subprocess.run([*self._prefix, *copy], check=True, cwd=self.folder)

    def command(self):
        # A promotion that arrives while the standby redials a stopped primary waits out this interval. Its default
        # of 5 s is as long as a request waits for a server.
        return [*super().command(), "-c", "wal_retrieve_retry_interval=100ms"]


class PgBouncer(PostgresqlServer):
    """In transaction mode, with fewer connections than a test has clients."""

    def __init__(self, server, database):
        self._program = shutil.which("pgbouncer", path="/usr/sbin") or require_tool("pgbouncer")
        Server.__init__(self, USER)
        self.url = self._url = f"postgresql://postgres@/{database}?host={self.folder}"
        (self.folder / "conf").write_text(
            f"[databases]\n{database} = host={server.folder} user=postgres\n[pgbouncer]\nlisten_port = 5432\n"
            f"unix_socket_dir = {self.folder}\nauth_type = any\npool_mode = transaction\ndefault_pool_size = 2\n"
            "admin_users = postgres\n"
        )

    def command(self):
        return [self._program, f"{self.folder}/conf"]


@contextmanager
def lost_writes(url):
    """What is written in the block is gone afterwards, and connections stay: a failover behind a proxy."""
    if url.startswith("postgresql"):
        sql(url, "".join(f"CREATE TABLE old_{name} AS TABLE {name};" for name in TABLES))
        yield
        restore = "DELETE FROM {0}; INSERT INTO {0} TABLE old_{0}; DROP TABLE old_{0};"
        sql(url, "".join(map(restore.format, TABLES)))
        return
    with redis.Redis.from_url(url) as client:
        restoring = client.pipeline().flushdb()
        for key in set(client.scan_iter()):
            restoring.restore(key, 0, client.dump(key))
        yield
        restoring.execute()


class Proxy:
    """Leads to a server's socket. After ``lose_next("request")`` or ``"response"``, it breaks the connection there."""

    def __init__(self, server):
        self._target = server.folder / ("socket" if isinstance(server, RedisServer) else ".s.PGSQL.5432")
        self._losing = self._marker = None
        self._tasks = []
        self.stays_down = False

    def lose_next(self, direction, *, after=None):
        """``after`` is a part of the first request that counts, where background requests may come before it."""
        self._losing, self._marker = direction, after

    @asynccontextmanager
    async def serving(self, url):
        """Gives the URL through the proxy."""
        folder = self._target.parent / "proxy"
        folder.mkdir(exist_ok=True)
        async with await asyncio.start_unix_server(self._connect, folder / self._target.name) as self._listener:
            yield url.replace(str(folder.parent), str(folder))
        await asyncio.gather(*self._tasks)

    async def _connect(self, requests, client):
        self._tasks.append(asyncio.current_task())
        responses, server = await asyncio.open_unix_connection(self._target)
        await asyncio.gather(self._copy("request", requests, server), self._copy("response", responses, client))

    async def _copy(self, direction, reader, writer):
        with suppress(ConnectionError):
            while data := await reader.read(1 << 20):
                if direction == "request" and self._marker is not None and self._marker in data:
                    self._marker = None
                if self._losing == direction and self._marker is None:
                    self._losing = None
                    if self.stays_down:
                        self._listener.close()
                    break
                writer.write(data)
        writer.close()
