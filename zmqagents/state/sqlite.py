"""States in an SQLite file, for the processes of one host. A thread does all the work."""

# ruff: noqa: S608 - only constants are interpolated

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from functools import cache, partial
from itertools import chain, compress, islice
from pathlib import Path
from typing import Any

from zmqagents._logging import Log
from zmqagents.errors import StoreError
from zmqagents.state.chunked_rows import chunk_prefix
from zmqagents.state.damage import decode_stored
from zmqagents.state.engine import Engine, needs_space
from zmqagents.state.reads import (
    ALL,
    CountQueues,
    GetOutcomes,
    GetRecords,
    ListQueue,
    ListRecords,
    ListRows,
    OutcomePage,
    QueueCount,
    QueueCursor,
    Read,
    StoredOutcome,
    key_range,
)
from zmqagents.state.records import ABSENT, StoredRecord, Transaction, Write
from zmqagents.state.sqlite_file import NOW_MS, PURGE_OUTCOMES, DatabaseFile, ReadOnlyFile
from zmqagents.state.sqlite_thread import SqliteThread
from zmqagents.state.store import OUTCOMES_KEPT_S, Change, Row, check_layout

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

# After an ANALYZE of small tables, SQLite would scan them for joins and lists of keys, however large they become. So
# statements name their index, or look up one unique key in a subquery.
_AGENTS = "agents INDEXED BY sqlite_autoindex_agents_1"
_RECORDS = "records INDEXED BY sqlite_autoindex_records_1"
_IN_RANGE = "key >= CAST(? AS TEXT) AND key < CAST(? AS TEXT)"
_ROW = "key, CAST(version AS INTEGER), CAST(value AS BLOB)"  # a manual edit may have left other types
_RECORD = "key, version, queue, due_ms, CAST(header AS BLOB)"
_PUT_RECORD = """
INSERT INTO records (key, version, queue, due_ms, header) VALUES {} ON CONFLICT (key) DO UPDATE
SET version = excluded.version, queue = excluded.queue, due_ms = excluded.due_ms, header = excluded.header
"""
_QUEUED = "FROM records INDEXED BY records_by_time WHERE queue = ? AND (due_ms, key) > (?, ?)"
_BODY = "coalesce((SELECT body FROM bodies WHERE id = records.id), x'')"
_GET_RECORD = f"SELECT {_RECORD}, {_BODY} FROM records WHERE key = ? LIMIT ?"
_GET_ROW = f"SELECT {_ROW} FROM agents WHERE key = ?"
_GET_OUTCOME = "SELECT value FROM outcomes WHERE key = ? AND message_id = ?"
_LIST_OUTCOMES = """
SELECT key, message_id, CAST(value AS BLOB), kept_until * 1000 FROM outcomes INDEXED BY outcomes_by_message
WHERE (key, message_id) > (?, ?) AND key < CAST(? AS TEXT) AND kept_until >= ? ORDER BY key, message_id LIMIT ?
"""
_LIST_ROWS = f"SELECT {_ROW} FROM {_AGENTS} WHERE {_IN_RANGE} ORDER BY key LIMIT ?"
_LIST_RECORDS = f"SELECT {_RECORD} FROM {_RECORDS} WHERE {_IN_RANGE} ORDER BY key LIMIT ?"
_LIST_QUEUE = f"SELECT {_RECORD} {_QUEUED} ORDER BY due_ms, key LIMIT ?"
_COUNT_QUEUED = f"SELECT count(*), min(due_ms) FROM (SELECT due_ms {_QUEUED} AND due_ms <= ? ORDER BY due_ms LIMIT ?)"
_NTH_QUEUED = f"SELECT queue, due_ms, key {_QUEUED} ORDER BY due_ms, key LIMIT 1 OFFSET ?"

_STATEMENT_ROWS = 64
_MAX_BATCHED_BYTES = 256 << 10  # writing a larger body takes longer than a statement of its own adds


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
        outdated = []
        for key, (version, digest) in self._live.copy().items():  # the event loop may change it
            found = db.execute(_GET_ROW, (key,)).fetchone()
            # With any other version, the agent is fenced already.
            if found is not None and found[1] == version and hash(found[2]) != digest:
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

    async def _claim(self, keys: Sequence[str]) -> list[Row]:
        def claim(db: sqlite3.Connection) -> list[Row]:
            rows = []
            for key in keys:
                found = db.execute(_GET_ROW, (key,)).fetchone()
                _, version, value = found or (key, 0, None)
                rows.append(Row(key, max(version + 1, self.clock.now_us()), value))
            put = "INSERT INTO agents VALUES (?, ?, NULL) ON CONFLICT (key) DO UPDATE SET version = excluded.version"
            db.executemany(put, [row[:2] for row in rows])
            return rows

        # Not flushed: a power cut also ends every process that knows the version.
        rows = await self._in_thread(partial(self._file.write, claim, durable=False))
        self._live.update((key, (version, hash(value))) for key, version, value in rows if key in self._held)
        return rows

    async def _transact(self, transactions: Sequence[Transaction]) -> list[bool]:
        apply = partial(_apply, transactions, self.clock.now_us() // 1_000_000)
        grows = any(map(needs_space, transactions))
        applied = await self._in_thread(partial(self._file.write, apply, durable=self._durable, needs_space=grows))
        for _, changes in compress(transactions, applied):
            for key, version, value, _ in changes:
                if value is not None and key in self._live:
                    self._live[key] = version, hash(value)
        return applied

    async def _read(self, reads: Sequence[Read]) -> list[Any]:
        return await self._in_thread(partial(self._file.read, lambda db: [_result(db, read) for read in reads]))

    async def forget(self, keys: Sequence[str]) -> None:
        """Delete rows with their outcomes and chunks."""

        def forget(db: sqlite3.Connection) -> None:
            db.executemany("DELETE FROM agents WHERE key = ?", [(key,) for key in keys])
            db.executemany(
                "DELETE FROM outcomes INDEXED BY outcomes_by_message WHERE key = ?", [(key,) for key in keys]
            )
            db.executemany(f"DELETE FROM {_RECORDS} WHERE {_IN_RANGE}", [key_range(chunk_prefix(key)) for key in keys])

        await self._in_thread(partial(self._file.write, forget, durable=self._durable, needs_space=False))

    async def list_outcomes(self, prefix: str, after: tuple[str, str] | None, limit: int) -> OutcomePage:
        """Return a page of unexpired outcomes, by key and message id."""
        arguments = *(after or (prefix, "")), key_range(prefix)[1], self.clock.now_us() // 1_000_000, limit

        def read(db: sqlite3.Connection) -> list[StoredOutcome]:
            return list(map(StoredOutcome._make, db.execute(_LIST_OUTCOMES, arguments)))

        outcomes = await self._in_thread(partial(self._file.read, read))
        return OutcomePage(outcomes, outcomes[-1][:2] if len(outcomes) == limit else None)

    async def purge_outcomes(self, limit: int) -> int:
        """Delete up to ``limit`` expired outcomes, and return how many."""
        now_s = self.clock.now_us() // 1_000_000

        def has_expired(db: sqlite3.Connection) -> bool:
            oldest = db.execute("SELECT kept_until FROM outcomes ORDER BY rowid LIMIT 1").fetchone()
            return oldest is not None and oldest[0] < now_s

        def purge(db: sqlite3.Connection) -> int:
            return db.execute(PURGE_OUTCOMES.format("?"), (limit, now_s)).rowcount

        if not await self._in_thread(partial(self._file.read, has_expired)):  # without the lock, as a rule
            return 0
        return await self._in_thread(partial(self._file.write, purge, durable=False, needs_space=False))

    async def close(self) -> None:
        """Close the file, and end the thread."""
        thread = self._thread
        self._thread = None
        if thread is not None:
            await thread.stop(self._file.close)

    async def _in_thread[T](self, function: Callable[[], T]) -> T:
        if self._thread is None:
            raise StoreError("the store is not open")
        return await self._thread.run(function)


def _result(db: sqlite3.Connection, read: Read) -> list[Any]:
    match read:
        case GetRecords(keys):
            found = {row[0]: StoredRecord(*row) for key in keys for row in _page(db, _GET_RECORD, (key,), 1)}
            return [found.get(key) for key in keys]
        case GetOutcomes(asked):
            return [(db.execute(_GET_OUTCOME, pair).fetchone() or (None,))[0] for pair in asked]
        case ListRows(prefix, after, limit):
            return list(map(Row._make, _page(db, _LIST_ROWS, key_range(prefix, after), limit)))
        case ListRecords(prefix, after, limit):
            return [StoredRecord(*row) for row in _page(db, _LIST_RECORDS, key_range(prefix, after), limit)]
        case ListQueue(cursor, limit):
            return [StoredRecord(*row) for row in _page(db, _LIST_QUEUE, cursor, limit)]
        case CountQueues(cursors, until_ms, limit):
            return [_count_queued(db, cursor, until_ms, limit) for cursor in cursors]


def _page(db: sqlite3.Connection, query: str, arguments: Sequence[object], limit: int) -> list[Any]:
    """Run a query that ends with a limit. A row whose key is no UTF-8 is skipped, and doesn't shorten the page."""
    try:
        return db.execute(query, (*arguments, limit)).fetchall()
    except sqlite3.OperationalError as error:
        if hasattr(error, "sqlite_errorcode"):  # it comes from SQLite, and not from Python's decoding
            raise
    db.text_factory = bytearray  # tells a text from a blob
    try:
        with closing(db.execute(query, (*arguments, ALL))) as rows:
            decoded = (decode_stored(row[0].decode(errors="replace"), _with_texts, row) for row in rows)
            return list(islice(filter(None, decoded), limit))
    finally:
        db.text_factory = str


def _with_texts(row: Sequence[Any]) -> list[object]:
    key, *rest = row  # a record is still of use with a damaged name of its queue
    return [key.decode(), *(item.decode(errors="replace") if isinstance(item, bytearray) else item for item in rest)]


def _count_queued(db: sqlite3.Connection, cursor: QueueCursor, until_ms: int, limit: int) -> QueueCount:
    length, oldest_due_ms = db.execute(_COUNT_QUEUED, (*cursor, until_ms, limit)).fetchone()
    last = db.execute(_NTH_QUEUED, (*cursor, limit - 1)).fetchone() if length == limit else None
    return QueueCount(length, oldest_due_ms, last and QueueCursor(*last))


def _apply(transactions: Sequence[Transaction], now_s: int, db: sqlite3.Connection) -> list[bool]:
    """Apply the transactions whose conditions hold, and return for each whether it was applied."""
    # No key occurs twice in a call, so all conditions can be checked first, and each kind of write batched.
    rows = _versions(db, _AGENTS, [change.key for transaction in transactions for change in transaction.changes])
    conditional = [
        key for transaction in transactions for key, expected, _ in transaction.writes if expected is not None
    ]
    records = _versions(db, _RECORDS, conditional)
    applied = [True] * len(transactions)
    for number, (writes, changes) in enumerate(transactions):
        for key, version, _, _ in changes:
            if rows.get(key) != version:
                applied[number] = False
        for key, expected, _ in writes:
            if expected is not None and expected != records.get(key, ABSENT):
                applied[number] = False
    changes = [change for transaction in compress(transactions, applied) for change in transaction.changes]
    # A value of None leaves the row as it is, and an empty one deletes it.
    values = [(change.key, change.version, change.value) for change in changes if change.value]
    _for_all(db, "INSERT INTO agents VALUES {} ON CONFLICT (key) DO UPDATE SET value = excluded.value", values)
    _delete(db, _AGENTS, [change.key for change in changes if change.value == b""])
    _write_outcomes(db, changes, now_s)
    if writes := [write for transaction in compress(transactions, applied) for write in transaction.writes]:
        _write_records(db, writes)
    return applied


def _versions(db: sqlite3.Connection, table: str, keys: list[str]) -> dict[str, int]:
    if not keys:
        return {}
    pair = "column1 || ' ' || CAST(version AS INTEGER)"  # all in one row of the result: see ``_for_all``
    find = f"SELECT group_concat({pair}, ' ') FROM (VALUES {{}}) CROSS JOIN {table} ON key = column2"
    found = [int(word) for (text,) in _for_all(db, find, list(enumerate(keys))) for word in (text or "").split()]
    return {keys[number]: version for number, version in zip(found[::2], found[1::2], strict=True)}


def _write_records(db: sqlite3.Connection, writes: list[Write]) -> None:
    records = [write.record for write in writes if write.record is not None]
    _delete(db, _RECORDS, [write.key for write in writes if write.record is None])
    _for_all(db, _PUT_RECORD, [record[:5] for record in records])
    put = "INSERT OR REPLACE INTO bodies SELECT (SELECT id FROM records WHERE key = column1), column2 FROM (VALUES {})"
    bodies = [(record.key, record.body) for record in records if record.body is not None]
    _for_all(db, put, [row for row in bodies if len(row[1]) <= _MAX_BATCHED_BYTES])
    # A cached statement retains a copy of its last arguments, and there is one statement for each number of rows.
    for row in bodies:
        if len(row[1]) > _MAX_BATCHED_BYTES:
            _for_all(db, put, [row])


def _delete(db: sqlite3.Connection, table: str, keys: list[str]) -> None:
    _for_all(db, f"DELETE FROM {table} WHERE key IN ({{}})", [(key,) for key in keys])


def _for_all(db: sqlite3.Connection, statement: str, rows: Sequence[Sequence[object]]) -> list[Any]:
    """Run a statement with many rows in place of its ``{}``.

    ``executemany`` gives up the GIL for each row, and then waits up to 5 ms for a busy event loop to return it.
    """
    found = []
    for start in range(0, len(rows), _STATEMENT_ROWS):
        some = rows[start : start + _STATEMENT_ROWS]
        text = _with_placeholders(statement, len(some), len(some[0]))
        found += db.execute(text, list(chain.from_iterable(some))).fetchall()
    return found


@cache
def _with_placeholders(statement: str, rows: int, columns: int) -> str:
    return statement.format(",".join([f"({','.join('?' * columns)})"] * rows))


def _write_outcomes(db: sqlite3.Connection, changes: Iterable[Change], now_s: int) -> None:
    outcomes = [
        (change.key, message_id, outcome, now_s + OUTCOMES_KEPT_S)
        for change in changes
        for message_id, outcome in change.outcomes.items()
    ]
    if not outcomes:
        return
    _for_all(db, "INSERT OR REPLACE INTO outcomes VALUES {}", outcomes)
    db.execute(PURGE_OUTCOMES.format("?"), (2 * len(outcomes), now_s))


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
