"""The statements that read and write an SQLite store. They block, and run in the caller's transaction."""

# ruff: noqa: S608 - only constants are interpolated

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Sequence
from contextlib import closing
from functools import cache
from itertools import chain, compress, islice
from typing import Any

from zmqagents.state.chunked_rows import chunk_prefix
from zmqagents.state.damage import decode_stored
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
from zmqagents.state.sqlite_file import PURGE_OUTCOMES
from zmqagents.state.store import OUTCOMES_KEPT_S, Change, Row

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
# Unlike a replacement, an update writes only the changed pages of a body that keeps its size.
_PUT_BODY = """
INSERT INTO bodies SELECT (SELECT id FROM records WHERE key = column1), column2 FROM (VALUES {}) WHERE true
ON CONFLICT (id) DO UPDATE SET body = excluded.body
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
_NTH_QUEUED = f"SELECT key, due_ms {_QUEUED} ORDER BY due_ms, key LIMIT ?, ?"  # the offset comes first

_STATEMENT_ROWS = 64
_MAX_BATCHED_BYTES = 256 << 10  # writing a larger body takes longer than a statement of its own adds


class SqliteTables:
    """The tables behind one connection, at the store's time ``now_us``."""

    def __init__(self, db: sqlite3.Connection, now_us: int) -> None:
        self._db = db
        self.now_us = now_us
        self._now_s = now_us // 1_000_000

    def row(self, key: str) -> Row | None:
        """Return a row as it is stored."""
        found = self._db.execute(_GET_ROW, (key,)).fetchone()
        return None if found is None else Row._make(found)

    def read(self, reads: Sequence[Read]) -> list[Any]:
        """Return the result of each read."""
        return [_result(self._db, read) for read in reads]

    def claim(self, keys: Sequence[str]) -> list[Row]:
        """Raise the rows' versions, and return the rows."""
        stored = [self.row(key) or Row(key, 0, None) for key in keys]
        rows = [Row(key, max(version + 1, self.now_us), value) for key, version, value in stored]
        put = "INSERT INTO agents VALUES (?, ?, NULL) ON CONFLICT (key) DO UPDATE SET version = excluded.version"
        self._db.executemany(put, [row[:2] for row in rows])
        return rows

    def transact(self, transactions: Sequence[Transaction]) -> list[bool]:
        """Apply the transactions whose conditions hold, and return for each whether it was applied."""
        return _apply(transactions, self._now_s, self._db)

    def forget(self, keys: Sequence[str]) -> None:
        """Delete rows with their outcomes and chunks."""
        db = self._db
        db.executemany("DELETE FROM agents WHERE key = ?", [(key,) for key in keys])
        db.executemany("DELETE FROM outcomes INDEXED BY outcomes_by_message WHERE key = ?", [(key,) for key in keys])
        db.executemany(f"DELETE FROM {_RECORDS} WHERE {_IN_RANGE}", [key_range(chunk_prefix(key)) for key in keys])

    def list_outcomes(self, prefix: str, after: tuple[str, str] | None, limit: int) -> OutcomePage:
        """Return a page of unexpired outcomes, by key and message id."""
        arguments = *(after or (prefix, "")), key_range(prefix)[1], self._now_s, limit
        outcomes = list(map(StoredOutcome._make, self._db.execute(_LIST_OUTCOMES, arguments)))
        return OutcomePage(outcomes, outcomes[-1][:2] if len(outcomes) == limit else None)

    def has_expired_outcomes(self) -> bool:
        """Return whether ``purge_outcomes`` would delete any."""
        oldest = self._db.execute("SELECT kept_until FROM outcomes ORDER BY rowid LIMIT 1").fetchone()
        return oldest is not None and oldest[0] < self._now_s

    def purge_outcomes(self, limit: int) -> int:
        """Delete up to ``limit`` expired outcomes, and return how many."""
        return self._db.execute(PURGE_OUTCOMES.format("?"), (limit, self._now_s)).rowcount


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
    last = _page(db, _NTH_QUEUED, (*cursor, limit - 1), 1) if length == limit else []
    rest = next((QueueCursor(cursor.queue, due_ms, key) for key, due_ms in last), None)
    return QueueCount(length, oldest_due_ms, rest)


def _apply(transactions: Sequence[Transaction], now_s: int, db: sqlite3.Connection) -> list[bool]:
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
    bodies = [(record.key, record.body) for record in records if record.body is not None]
    _for_all(db, _PUT_BODY, [row for row in bodies if len(row[1]) <= _MAX_BATCHED_BYTES])
    # A cached statement retains a copy of its last arguments, and there is one statement for each number of rows.
    for row in bodies:
        if len(row[1]) > _MAX_BATCHED_BYTES:
            _for_all(db, _PUT_BODY, [row])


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
