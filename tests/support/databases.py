"""Servers of databases that tests start for themselves, and may kill.

They listen on sockets in folders of their own, and end with the process that has started them.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path

import psutil
import psycopg
import redis

from tests.support.requirements import require, require_tool
from tests.support.timeouts import DEADLINE_S


class Server(ABC):
    """A server that keeps its data while it is down."""

    def __init__(self, user: str | None = None) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="zmqagents-"))
        self._prefix = [require_tool("setpriv"), "--pdeathsig=KILL"]
        if user is not None:
            import pwd  # not on Windows

            shutil.chown(self.folder, user)
            self._prefix += [f"--reuid={user}", f"--regid={pwd.getpwnam(user).pw_gid}", "--clear-groups"]
        self._process: subprocess.Popen[bytes] | None = None

    @abstractmethod
    def fresh_url(self) -> str:
        """The URL of an unused, empty database."""

    @abstractmethod
    def command(self) -> list[str]:
        """The command that runs the server in the foreground."""

    @abstractmethod
    def answers(self) -> bool:
        """Whether it is ready."""

    def start(self) -> None:
        """Return once it is ready."""
        until = time.monotonic() + DEADLINE_S
        with (self.folder / "log").open("ab") as log:
            self._process = subprocess.Popen([*self._prefix, *self.command()], stdout=log, stderr=log)
        while not self.answers():
            assert self._process.poll() is None, (self.folder / "log").read_text()
            assert time.monotonic() < until, (self.folder / "log").read_text()
            time.sleep(0.01)

    def processes(self) -> list[psutil.Process]:
        """All processes of the server."""
        if self._process is None:
            return []
        server = psutil.Process(self._process.pid)
        return [server, *server.children(recursive=True)]

    def kill(self) -> None:
        """SIGKILL all its processes."""
        if self._process is not None:
            processes = self.processes()
            for process in processes:
                with suppress(psutil.NoSuchProcess):  # a child may end by itself
                    process.kill()
            psutil.wait_procs(processes)
            self._process.wait()
            self._process = None

    @asynccontextmanager
    async def down(self) -> AsyncIterator[None]:
        """Kill it until the block ends. The event loop keeps running, and sees the connections close."""
        await asyncio.to_thread(self.kill)
        try:
            yield
        finally:
            self.start()  # it ends with the thread that starts it

    def remove(self) -> None:
        """End it, and delete its data."""
        self.kill()
        shutil.rmtree(self.folder)


@contextmanager
def running[ServerT: "Server"](server: ServerT) -> Iterator[ServerT]:
    """The server, started; removed when the block is left."""
    try:
        server.start()
        yield server
    finally:
        server.remove()


class RedisServer(Server):
    """Redis with a log of changes. A killed server loses nothing that it has written, flushed or not."""

    def __init__(self, *options: str) -> None:
        self._program = require_tool("redis-server")
        self._options = ("--appendonly", "yes", "--appendfsync", "no", *options)  # the last value of an option counts
        super().__init__()
        self.url = f"unix://{self.folder}/socket"

    def command(self) -> list[str]:
        place = ["--port", "0", "--unixsocket", f"{self.folder}/socket", "--dir", str(self.folder)]
        return [self._program, *place, "--save", "", *self._options]

    def answers(self) -> bool:
        try:
            with redis.Redis.from_url(self.url) as client:
                return bool(client.ping())
        except redis.RedisError:
            return False

    def fresh_url(self) -> str:
        with redis.Redis.from_url(self.url) as client:
            client.flushall()
        return self.url


class PostgresqlServer(Server):
    """PostgreSQL without flushes of the disk; run by another user if this one is root, as it refuses that."""

    def __init__(self) -> None:
        programs = sorted(Path("/usr/lib/postgresql").glob("*/bin"))  # where Debian has them
        require(programs and os.name == "posix", "needs PostgreSQL's server")
        self._programs = programs[-1]
        super().__init__("postgres" if os.geteuid() == 0 else None)
        self._schemas = 0
        self._url = f"postgresql://postgres@/postgres?host={self.folder}"
        made = [f"{self._programs}/initdb", "-D", f"{self.folder}/data", "-U", "postgres", "-A", "trust", "--no-sync"]
        subprocess.run([*self._prefix, *made], check=True, stdout=subprocess.DEVNULL)

    def command(self) -> list[str]:
        options = ["-c", "fsync=off", "-c", "listen_addresses=", "-k", str(self.folder)]
        return [f"{self._programs}/postgres", "-D", f"{self.folder}/data", *options]

    def answers(self) -> bool:
        try:
            psycopg.connect(self._url).close()
        except psycopg.OperationalError:
            return False
        return True

    def fresh_url(self) -> str:
        self._schemas += 1
        with psycopg.connect(self._url) as connection:
            connection.execute(f"CREATE SCHEMA test{self._schemas}")
        return f"{self._url}&options=-csearch_path%3Dtest{self._schemas}"


def contents_of(url: str) -> list[object]:
    """Return all that a store holds, read without zmqagents. For SQLite, that is the bytes of the file and its log."""
    if url.startswith("sqlite"):
        files = [Path(url.removeprefix("sqlite://") + suffix) for suffix in ("", "-wal")]
        return [file.read_bytes() for file in files if file.exists() and file.stat().st_size]
    if url.startswith("unix"):
        with redis.Redis.from_url(url) as client:
            keys = sorted(client.keys())
            return keys and [*keys, client.info("persistence")["rdb_changes_since_last_save"]]
    with psycopg.connect(url) as db:
        tables = db.execute("SELECT tablename FROM pg_tables WHERE schemaname = current_schema ORDER BY 1").fetchall()
        functions = db.execute("SELECT proname, xmin FROM pg_proc WHERE pronamespace = current_schema::regnamespace")
        rows = [db.execute(f"SELECT xmin, * FROM {name} ORDER BY ctid").fetchall() for (name,) in tables]
        return [*tables, *functions, *rows]
