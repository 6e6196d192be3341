"""States in an SQLite file, for the processes of one host. A thread does all the work."""

# ruff: noqa: S608 - only constants are interpolated

from __future__ import annotations

import sqlite3
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import compress
from pathlib import Path
from typing import Any

from zmqagents._logging import Log
from zmqagents._platform import environment
from zmqagents.errors import StoreError
from zmqagents.state.engine import Engine, needs_space
from zmqagents.state.lent_sqlite import LentSqliteFile
from zmqagents.state.loans import Loan
from zmqagents.state.reads import OutcomePage, Read
from zmqagents.state.records import Transaction
from zmqagents.state.sqlite_file import NOW_MS, DatabaseFile, ReadOnlyFile
from zmqagents.state.sqlite_tables import SqliteTables
from zmqagents.state.sqlite_thread import SqliteThread
from zmqagents.state.store import Row, check_layout

logger = Log()

LAYOUTS: tuple[tuple[str, ...], ...] = (
    (
        "CREATE TABLE data (identity TEXT NOT NULL)",
        "INSERT INTO data VALUES (lower(hex(randomblob(8))))",
        "CREATE TABLE agents (key TEXT PRIMARY KEY, version INTEGER NOT NULL, value BLOB)",
        "CREATE TABLE outcomes (key TEXT, message_id TEXT, value BLOB NOT NULL, kept_until INTEGER NOT NULL)",
        "CREATE UNIQUE INDEX outcomes_by_message ON outcomes (key, message_id)",
    ),
)
"""Migrations: each creates its layout from the previous one. The file's ``user_version`` holds the current number."""

_GUEST_LAYOUT = "zmqagents_layout"  # the table with the layout number in an application's file, which owns user_version

# A file of release 0.1.0 lacks these. Bodies have their own table, as SQLite rewrites a whole row to change a column.
_ADDITIONS = (
    """CREATE TABLE IF NOT EXISTS records (
        id INTEGER PRIMARY KEY, key TEXT NOT NULL UNIQUE, version INTEGER NOT NULL, queue TEXT NOT NULL,
        due_ms INTEGER NOT NULL, header BLOB NOT NULL
    )""",
    "CREATE INDEX IF NOT EXISTS records_by_time ON records (queue, due_ms, key)",
    "CREATE TABLE IF NOT EXISTS bodies (id INTEGER PRIMARY KEY, body BLOB NOT NULL)",
    """CREATE TRIGGER IF NOT EXISTS record_deleted AFTER DELETE ON records
    BEGIN DELETE FROM bodies WHERE id = old.id; END""",
)


class SqliteStore(Engine):
    """The file ``path``, which is created if it is missing.

    Without ``durable``, what was committed survives a killed process but not a power cut.
    """

    def __init__(self, path: Path, *, durable: bool = True) -> None:
        super().__init__()
        self._path = path
        self._durable = durable
        self._thread: SqliteThread | None = None
        self._file = DatabaseFile(path, "", self._prepare)
        self._live: dict[str, tuple[int, int]] = {}
        """The row version of each live agent, and the hash of the value that was last committed."""

    async def open(self) -> str:
        """Start the thread, open the file, and return the id of its data."""
        file, prepare = (ReadOnlyFile, _prepare_reading) if self.is_read_only else (DatabaseFile, self._prepare)
        self._file = file(self._path, self._identity, prepare)
        self._thread = SqliteThread(f"zmqagents {self._path.name}")
        self._identity = await self._thread.run(self._file.open)
        await self.measure_clock()
        return self._identity

    def _prepare(self, db: sqlite3.Connection) -> None:
        """Migrate the file, and fence the live agents whose states a restore has taken back."""
        _migrate(db)
        tables = SqliteTables(db, self.clock.now_us())
        outdated = []
        for key, (version, digest) in self._live.copy().items():  # the event loop may change it
            found = tables.row(key)
            # With any other version, the agent is fenced already.
            if found is not None and found.version == version and hash(found.value) != digest:
                outdated.append((key,))
        if outdated:
            db.executemany("UPDATE agents SET version = version + 1 WHERE key = ?", outdated)
            text = (
                "%s has states that differ from the committed ones, as after a restore. %s live agents will reload"
                " their states"
            )
            logger.warning("store-restored", text, self._path, f"{len(outdated):,}")

    def release(self, key: str) -> None:
        """Stop tracking the row of an agent that has left this process."""
        super().release(key)
        self._live.pop(key, None)

    async def measure_clock(self) -> None:
        """Update ``clock`` from SQLite's time."""
        sent_us = self.clock.uptime_us()
        [(now_ms,)] = await self._in_thread(partial(self._file.read, lambda db: db.execute(NOW_MS).fetchall()))
        self.clock.observe(now_ms * 1_000, sent_us, resolution_us=1_000)

    async def lend(self) -> Loan | None:
        """Return the means to serve this file to other processes."""
        place = f"{environment.current.host_name()}:{self._path.resolve()}"
        connect = partial(LentSqliteFile, self._path, self._identity, _migrate, durable=self._durable)
        return Loan(self._identity, place, self._path.stat().st_ino, connect)

    async def _claim(self, keys: Sequence[str]) -> list[Row]:
        # Not flushed: a power cut also ends every process that knows the version.
        rows = await self._write(lambda tables: tables.claim(keys), durable=False)
        self._live.update((key, (version, hash(value))) for key, version, value in rows if key in self._held)
        return rows

    async def _transact(self, transactions: Sequence[Transaction]) -> list[bool]:
        grows = any(map(needs_space, transactions))
        applied = await self._write(lambda tables: tables.transact(transactions), durable=self._durable, grows=grows)
        for _, changes in compress(transactions, applied):
            for key, version, value, _ in changes:
                if value is not None and key in self._live:
                    self._live[key] = version, hash(value)
        return applied

    async def _read(self, reads: Sequence[Read]) -> list[Any]:
        return await self._query(lambda tables: tables.read(reads))

    async def forget(self, keys: Sequence[str]) -> None:
        """Delete rows with their outcomes and chunks."""
        await self._write(lambda tables: tables.forget(keys), durable=self._durable, grows=False)

    async def list_outcomes(self, prefix: str, after: tuple[str, str] | None, limit: int) -> OutcomePage:
        """Return a page of unexpired outcomes, by key and message id."""
        return await self._query(lambda tables: tables.list_outcomes(prefix, after, limit))

    async def purge_outcomes(self, limit: int) -> int:
        """Delete up to ``limit`` expired outcomes, and return how many."""
        if not await self._query(SqliteTables.has_expired_outcomes):  # without the lock, as a rule
            return 0
        return await self._write(lambda tables: tables.purge_outcomes(limit), durable=False, grows=False)

    async def close(self) -> None:
        """Close the file, and end the thread."""
        thread = self._thread
        self._thread = None
        if thread is not None:
            await thread.stop(self._file.close)

    def _query[T](self, work: Callable[[SqliteTables], T]) -> Awaitable[T]:
        return self._in_thread(partial(self._file.read, partial(self._on_tables, work)))

    def _write[T](self, work: Callable[[SqliteTables], T], *, durable: bool, grows: bool = True) -> Awaitable[T]:
        write = partial(self._file.write, partial(self._on_tables, work), durable=durable, needs_space=grows)
        return self._in_thread(write)

    def _on_tables[T](self, work: Callable[[SqliteTables], T], db: sqlite3.Connection) -> T:
        return work(SqliteTables(db, self.clock.now_us()))

    def _in_thread[T](self, function: Callable[[], T]) -> Awaitable[T]:
        if self._thread is None:
            raise StoreError("the store is not open")
        return self._thread.run(function)


def _prepare_reading(db: sqlite3.Connection) -> None:
    """Check the layout of a file that must not be migrated."""
    names = {name for (name,) in db.execute("SELECT name FROM sqlite_master")}
    query = f"SELECT layout FROM {_GUEST_LAYOUT}" if _GUEST_LAYOUT in names else "PRAGMA user_version"
    check_layout(db.execute(query).fetchone()[0], len(LAYOUTS))
    if "records" not in names:  # the file lacks the additions, so listings read an empty table outside it
        db.execute(_ADDITIONS[0].replace("TABLE", "TEMP TABLE"))


def _migrate(db: sqlite3.Connection) -> None:
    names = {name for (name,) in db.execute("SELECT name FROM sqlite_master")}
    (version,) = db.execute("PRAGMA user_version").fetchone()
    has_store = "outcomes_by_message" in names
    is_guest = _GUEST_LAYOUT in names or (not has_store and bool(names or version))
    if is_guest:
        db.execute(f"CREATE TABLE IF NOT EXISTS {_GUEST_LAYOUT} AS SELECT 0 AS layout")
        (version,) = db.execute(f"SELECT layout FROM {_GUEST_LAYOUT}").fetchone()
    layout = version or int(has_store)  # a text dump doesn't include user_version
    check_layout(layout, len(LAYOUTS))
    for statements in (*LAYOUTS[layout:], _ADDITIONS):
        for statement in statements:
            db.execute(statement)
    if version != len(LAYOUTS):
        target = f"UPDATE {_GUEST_LAYOUT} SET layout" if is_guest else "PRAGMA user_version"
        db.execute(f"{target} = {len(LAYOUTS)}")
