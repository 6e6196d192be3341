"""States in PostgreSQL. Each request is one statement, hence one transaction and one round trip.

The connection has no state of its own, such as prepared statements or settings, so a pooler may share it.
"""

# ruff: noqa: S608 - only constants are interpolated

from __future__ import annotations

import asyncio
import os
import re
import socket
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from typing import Any, TypeVar

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from psycopg.errors import InsufficientPrivilege, ReadOnlySqlTransaction

from zmqagents._platform.forking import close_in_children
from zmqagents.errors import StoreError
from zmqagents.state.engine import (
    FullError,
    LockedError,
    QueueCount,
    QueueCursor,
    RejectedError,
    chunk_prefix,
    key_range,
)
from zmqagents.state.postgresql_arrays import Array, ArrayDumper, columns, text_array
from zmqagents.state.postgresql_connection import connect
from zmqagents.state.postgresql_schema import (
    ADDITIONS,
    HEAD_BYTES,
    LAYOUTS,
    NOW_US,
    QUEUED_HEAD,
    SESSION_BUSY,
    TABLES,
    WRITES_LOST,
    record_id,
)
from zmqagents.state.records import StoredRecord, Transaction, Write
from zmqagents.state.server import (
    SESSION_RETENTION_S,
    ConfirmedRow,
    ServerEngine,
    Ticket,
    UnavailableError,
    WritesLostError,
)
from zmqagents.state.store import Row, check_layout
from zmqagents.state.urls import replica_count, take_option

T = TypeVar("T")

_LOCK = 0x7A6D71  # "zmq": held while the layout is changed

_INSPECT = """
SELECT to_regclass('zmqagents_data') IS NOT NULL,
    to_regproc('zmqagents_transact') IS NOT NULL AND to_regclass('zmqagents_records') IS NOT NULL
"""

_SETTINGS = f"""
SELECT current_setting('transaction_read_only') = 'on', current_setting('synchronous_commit'),
    current_setting('synchronous_standby_names'), bool_and(has_table_privilege(to_regclass(name), privilege))
FROM unnest(ARRAY{list(TABLES)}) AS name, unnest(ARRAY['SELECT', 'INSERT', 'UPDATE', 'DELETE']) AS privilege
"""

_OUTCOMES = """
SELECT (SELECT value FROM zmqagents_outcomes WHERE key = asked.key AND message_id = asked.message_id)
FROM unnest(%s::bytea[], %s::bytea[]) WITH ORDINALITY AS asked (key, message_id, number) ORDER BY number
"""

_ROWS = "SELECT key, version, value FROM zmqagents_agents WHERE key >= %s AND key < %s ORDER BY key LIMIT %s"

_RECORD = "key, version, queue, due_ms, header"

_GET_RECORDS = f"""
SELECT record.* FROM unnest(%s::bytea[]) AS name,
LATERAL (SELECT {_RECORD}, body FROM zmqagents_records WHERE (head, digest) = ({record_id("name")}) LIMIT 1) AS record
"""

_LIST_RECORDS = f"""
SELECT {_RECORD} FROM zmqagents_records WHERE head BETWEEN %s AND %s AND key >= %s AND key < %s
ORDER BY head, key LIMIT %s
"""

_QUEUED_RECORDS = f"""
SELECT {_RECORD} FROM zmqagents_records
WHERE queue = %s AND (due_ms, {QUEUED_HEAD}) >= (%s, %s) AND (due_ms <> %s OR key > %s)
ORDER BY due_ms, {QUEUED_HEAD}, key LIMIT %s
"""

_COUNT_QUEUED = f"""
SELECT number, page.* FROM unnest(%s::bytea[], %s::bigint[], %s::bytea[]) WITH ORDINALITY
    AS asked (name, after_ms, after_key, number),
LATERAL (
    SELECT count(*), min(due_ms), max(due_ms), (array_agg(key))[count(*)] FROM (
        SELECT due_ms, key FROM zmqagents_records
        WHERE queue = name AND due_ms <= %s AND (due_ms <> after_ms OR key > after_key)
            AND (due_ms, {QUEUED_HEAD}) >= (after_ms, substr(after_key, 1, {HEAD_BYTES}))
        ORDER BY due_ms, {QUEUED_HEAD}, key LIMIT %s
    ) AS due
) AS page
"""

# The planner assumes an average queue and trusts stale statistics: it would scan or sort the table for one page.
_BY_INDEX = "SET LOCAL enable_sort = off; SET LOCAL enable_seqscan = off; SET LOCAL jit = off"

# For a full disk: zmqagents_forget also inserts, into the outcomes and the sessions.
_FORGET_WITHOUT_TRACE = """
WITH agents AS (DELETE FROM zmqagents_agents WHERE key = ANY (%s::bytea[])),
    outcomes AS (DELETE FROM zmqagents_outcomes WHERE key = ANY (%s::bytea[]))
DELETE FROM zmqagents_records WHERE ctid = ANY (ARRAY(
    SELECT chunk.ctid FROM unnest(%s::bytea[]) AS prefix, LATERAL (
        SELECT ctid FROM zmqagents_records WHERE head >= prefix AND head < prefix || decode('ff', 'hex') ORDER BY head
    ) AS chunk
))
"""

_DELETE_OUTCOMES = "DELETE FROM zmqagents_outcomes WHERE key = ANY (%s::bytea[])"
_PURGE_OUTCOMES = """
DELETE FROM zmqagents_outcomes WHERE ctid = ANY (ARRAY(
    SELECT ctid FROM zmqagents_outcomes WHERE kept_until < now() ORDER BY kept_until LIMIT %s FOR UPDATE SKIP LOCKED
))
"""

_PURGE_SESSIONS = f"DELETE FROM zmqagents_sessions WHERE used < now() - interval '{SESSION_RETENTION_S} s'"

_RECONNECT_TIMEOUT_S = 4  # after a failover, the host name may resolve to another server
_PURGE_AFTER = 1_000  # new outcomes; then up to twice as many expired ones are deleted
_READ_ONLY = "it is read-only, as a standby is; name the primary, or all hosts: postgresql://one,two/database"


class PostgresqlStore(ServerEngine):
    """The database that a libpq URL names. Raises ValueError for an invalid one. ``name`` is for the log.

    The tables are in the first schema of its ``search_path``.
    """

    def __init__(self, url: str, name: str = "PostgreSQL") -> None:
        super().__init__(name)
        url, replicas = take_option(url, "replicas")
        self._replicas = replica_count("0" if replicas is None else replicas)
        self._options = _with_defaults(url)
        self._connection: psycopg.AsyncConnection[Any] | None = None
        self._new_outcomes = _PURGE_AFTER  # purge at once: this process may never write that many
        self._incomplete = ""
        """Why the additions to layout 1 could not be created. The store can be read without them."""

    async def register(self, cluster: str) -> list[str]:
        """As in ``Engine``."""
        [(is_read_only, commit_mode, standbys, is_permitted)] = await self._read(_SETTINGS)
        if is_read_only or self._incomplete:
            raise StoreError(_READ_ONLY if is_read_only else self._incomplete)
        if not is_permitted:
            raise StoreError(await self._admin_instructions([]))
        if self._replicas > (0 if commit_mode in {"off", "local"} else _synchronous_standbys(standbys)):
            raise StoreError(
                f"replicas={self._replicas} needs synchronous replication; on every server, set synchronous_commit ="
                f" on and synchronous_standby_names = 'ANY {self._replicas} (*)'"
            )
        await self._read(_PURGE_SESSIONS)
        await self._retrying(self._purge_outcomes, 0)
        return await super().register(cluster)

    async def measure_clock(self) -> None:
        """As in ``Engine``."""
        await self._retrying(self._read_clock)

    async def _read_clock(self) -> None:
        sent_us = self.clock.uptime_us()
        [(now_us,)] = await self._run(f"SELECT {NOW_US}")
        self.clock.observe(now_us, sent_us)

    # -- rows --------------------------------------------------------------------------------------------------

    async def _send_claim(self, ticket: Ticket, keys: Sequence[str]) -> list[Row]:
        rows = await self._call("zmqagents_claim", *ticket, text_array(keys))
        found = {key.decode(): Row(key.decode(), version, value) for key, version, value in rows}
        return [found[key] for key in keys]

    async def _send_transactions(self, ticket: Ticket, transactions: Sequence[Transaction]) -> str:
        rows: list[tuple[Any, ...]] = []
        outcomes: list[tuple[Any, ...]] = []
        records: list[tuple[Any, ...]] = []
        for number, (writes, changes) in enumerate(transactions, 1):
            for key, version, value, responses in changes:
                rows.append((number, key.encode(), version, value))
                if responses:
                    # An outcome names its row by position, which saves sending the key again.
                    outcomes += ((len(rows), name.encode(), outcome) for name, outcome in responses.items())
            if writes:
                records += ((number, *_encode_write(write)) for write in writes)
        arrays = columns(rows, int, bytes, int, bytes)
        # The function's later arrays are optional, but positional: records need those of the outcomes before them.
        if outcomes or records:
            arrays += columns(outcomes, int, bytes, bytes)
            await self._purge_outcomes(len(outcomes))
        if records:
            arrays += columns(records, int, bytes, int, int, bytes, int, bytes, bytes)
        [(result,)] = await self._call("zmqagents_transact", *ticket, len(transactions), *arrays)
        return str(result)

    async def _send_reinstate(self, ticket: Ticket, rows: Sequence[ConfirmedRow]) -> list[bool]:
        arrays = columns([(row.key.encode(), row.version, row.is_claim_lost) for row in rows], bytes, int, int)
        return [is_ours for (is_ours,) in await self._call("zmqagents_reinstate", *ticket, *arrays)]

    async def _send_forget(self, ticket: Ticket, keys: Sequence[str]) -> None:
        names = text_array(keys)
        chunks = text_array(map(chunk_prefix, keys))
        await self._purge_outcomes(len(keys))
        if ticket.number:
            await self._call("zmqagents_forget", *ticket, names, chunks)
        else:
            await self._run(_FORGET_WITHOUT_TRACE, names, names, chunks)

    async def _delete_outcomes(self, keys: Sequence[str]) -> None:
        await self._run(_DELETE_OUTCOMES, text_array(keys))

    async def _purge_outcomes(self, added: int) -> None:
        if self._new_outcomes >= _PURGE_AFTER:
            await self._run(_PURGE_OUTCOMES, 2 * self._new_outcomes)
            self._new_outcomes = 0
        self._new_outcomes += added

    async def _outcomes(self, asked: Sequence[tuple[str, str]]) -> list[bytes | None]:
        return [outcome for (outcome,) in await self._read(_OUTCOMES, *map(text_array, zip(*asked, strict=True)))]

    async def _rows(self, prefix: str, after: str, limit: int) -> list[Row]:
        rows = await self._scan(_ROWS, *key_range(prefix, after), limit)
        return [Row(key.decode(), version, value) for key, version, value in rows]

    # -- records -----------------------------------------------------------------------------------------------

    async def get_records(self, keys: Sequence[str]) -> list[StoredRecord | None]:
        """As in ``RecordStore``."""
        rows = [] if self._incomplete else await self._read(_GET_RECORDS, text_array(keys))
        found = {record.key: record for record in map(_decode_record, rows)}
        return [found.get(key) for key in keys]

    async def _list_records(self, prefix: str, after: str, limit: int) -> list[StoredRecord]:
        first, end = key_range(prefix, after)
        return await self._scan_records(_LIST_RECORDS, first[:HEAD_BYTES], end[:HEAD_BYTES], first, end, limit)

    async def queued_records(self, queue: str, after: tuple[int, str], limit: int) -> list[StoredRecord]:
        """As in ``RecordStore``."""
        due_ms = after[0]
        key = after[1].encode()
        return await self._scan_records(_QUEUED_RECORDS, queue.encode(), due_ms, key[:HEAD_BYTES], due_ms, key, limit)

    async def count_queued(self, cursors: Sequence[QueueCursor], until_ms: int, limit: int) -> list[QueueCount]:
        """As in ``Engine``."""
        counts = [QueueCount(0, None, None)] * len(cursors)
        asked = zip(*((queue.encode(), due_ms, key.encode()) for queue, due_ms, key in cursors), strict=True)
        rows = [] if self._incomplete else await self._scan(_COUNT_QUEUED, *map(list, asked), until_ms, limit)
        for number, length, oldest_ms, latest_ms, key in rows:
            rest = QueueCursor(cursors[number - 1].queue, latest_ms, key.decode()) if length == limit else None
            counts[number - 1] = QueueCount(length, oldest_ms, rest)
        return counts

    async def _scan_records(self, statement: str, *arguments: Any) -> list[StoredRecord]:
        return [] if self._incomplete else list(map(_decode_record, await self._scan(statement, *arguments)))

    # -- requests ----------------------------------------------------------------------------------------------

    async def _call(self, function: str, *arguments: Any) -> list[Any]:
        if self._incomplete:
            raise StoreError(self._incomplete, committed=False)
        try:
            return await self._run(f"SELECT * FROM {function}({', '.join(['%s'] * len(arguments))})", *arguments)
        except FullError:
            self._new_outcomes = _PURGE_AFTER
            raise

    async def _read(self, statement: str, *arguments: Any) -> list[Any]:
        return await self._retrying(self._run, statement, *arguments)

    async def _scan(self, statement: str, *arguments: Any) -> list[Any]:
        """Read a page in the order of an index."""

        async def scan() -> list[Any]:
            cursor = psycopg.AsyncClientCursor(self._connected())  # all statements in one transaction and round trip
            try:
                await cursor.execute(f"{_BY_INDEX}; {statement}", arguments)
            except psycopg.Error as error:
                raise _as_store_error(error) from None
            while cursor.nextset():
                pass
            return await cursor.fetchall()

        return await self._retrying(scan)

    async def _run(self, statement: str, *arguments: Any) -> list[Any]:
        try:
            cursor = await self._connected().execute(statement, arguments, binary=True)
        except psycopg.Error as error:
            raise _as_store_error(error) from None
        return [] if cursor.rownumber is None else await cursor.fetchall()

    async def _within(self, timeout_s: float, request: Awaitable[T]) -> T:
        # Not by cancelling: psycopg would then wait for the silent server to confirm that.
        timer = asyncio.get_running_loop().call_later(timeout_s, _shut_down, self._connected())
        try:
            return await request
        finally:
            timer.cancel()

    # -- the connection ----------------------------------------------------------------------------------------

    def _connected(self) -> psycopg.AsyncConnection[Any]:
        if self._connection is None:
            raise StoreError("the store is not open", committed=False)
        return self._connection

    async def _connect(self) -> str:
        # The first connection may wake a database that was suspended. Of two equal keywords, the later one counts.
        options = f"connect_timeout={_RECONNECT_TIMEOUT_S} {self._options}" if self._identity else self._options
        try:
            connection = await connect(options, autocommit=True, prepare_threshold=None)
            self._connection = connection
            close_in_children(connection, lambda one: [] if one.closed else [one.fileno()])
            connection.adapters.register_dumper(Array, ArrayDumper)
            self._incomplete = ""
            if statements := await self._pending_migrations():
                await self._migrate(statements)
            [(identity,)] = await self._run("SELECT identity FROM zmqagents_data")
            await self._read_clock()
        except psycopg.Error as error:
            raise _as_store_error(error) from None
        return str(identity)

    async def _disconnect(self) -> None:
        connection = self._connection
        self._connection = None
        if connection is not None:
            await connection.close()

    async def _pending_migrations(self) -> list[str]:
        """The statements that bring the schema up to date."""
        [(has_tables, has_additions)] = await self._run(_INSPECT)
        statements = [] if has_additions else [ADDITIONS]
        if has_tables and await self._run("SELECT 1 WHERE NOT has_table_privilege('zmqagents_data', 'SELECT')"):
            raise StoreError(await self._admin_instructions(statements))
        layout = (await self._run("SELECT layout FROM zmqagents_data"))[0][0] if has_tables else 0
        check_layout(layout, len(LAYOUTS))
        if layout == len(LAYOUTS):
            return statements
        # Release 0.1.0 created this table without a key, which a publication needs for an update.
        update = f"ALTER TABLE zmqagents_data REPLICA IDENTITY FULL;\nUPDATE zmqagents_data SET layout = {len(LAYOUTS)}"
        return [*LAYOUTS[layout:], update, *statements]

    async def _migrate(self, statements: list[str]) -> None:
        connection = self._connected()
        try:
            async with connection.transaction():
                await self._run("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
                await self._run("SELECT pg_advisory_xact_lock(%s)", _LOCK)
                # Another process may have been first. Opening a table makes the server refresh its catalog cache.
                await self._run("SELECT 1 FROM pg_catalog.pg_class LIMIT 1")
                for statement in await self._pending_migrations():
                    await connection.execute(statement)
        except (InsufficientPrivilege, ReadOnlySqlTransaction) as error:
            is_read_only = isinstance(error, ReadOnlySqlTransaction)
            self._incomplete = _READ_ONLY if is_read_only else await self._admin_instructions(statements)
            if statements != [ADDITIONS]:
                raise StoreError(self._incomplete) from None

    async def _admin_instructions(self, statements: list[str]) -> str:
        [(role, schema)] = await self._run("SELECT quote_ident(current_user), quote_ident(current_schema)")
        script = [
            f"SET search_path = {schema}",
            *statements,
            f"GRANT SELECT ON zmqagents_data TO {role}",
            f"GRANT SELECT, INSERT, UPDATE, DELETE ON {', '.join(TABLES)} TO {role}",
        ]
        return "this role may not create or use the tables. Have an administrator run:\n" + ";\n".join(script) + ";"


def _with_defaults(url: str) -> str:
    # Many networks drop a connection that is idle for some minutes.
    defaults: dict[str, Any] = {"fallback_application_name": "zmqagents", "keepalives_idle": 60}
    try:
        given = conninfo_to_dict(url)
        if "," in str(given.get("host") or given.get("hostaddr") or os.environ.get("PGHOST")):
            defaults["connect_timeout"] = os.environ.get("PGCONNECT_TIMEOUT", "2")  # for each host; libpq's minimum
            defaults["target_session_attrs"] = os.environ.get("PGTARGETSESSIONATTRS", "read-write")
        return make_conninfo(**{**defaults, **given, "client_encoding": "utf8"})
    except psycopg.ProgrammingError as error:
        raise ValueError(str(error).strip()) from None


def _synchronous_standbys(names: str) -> int:
    """How many standbys a commit waits for, by the setting synchronous_standby_names."""
    count = re.match(r"\s*(?:ANY|FIRST)?\s*(\d+)\s*\(", names, re.IGNORECASE)
    return int(count[1]) if count else int(bool(names.strip()))


def _shut_down(connection: psycopg.AsyncConnection[Any]) -> None:
    with suppress(OSError, psycopg.Error), socket.socket(fileno=socket.dup(connection.fileno())) as duplicate:
        duplicate.shutdown(socket.SHUT_RDWR)


def _as_store_error(error: psycopg.Error) -> StoreError:
    """Classify by SQLSTATE. A statement that fails with an ordinary error was rolled back."""
    state = error.sqlstate or "08"
    text = " ".join(f"{type(error).__name__}: {error.diag.message_primary or error}".split())
    if state == WRITES_LOST:
        return WritesLostError(int(error.diag.message_detail or 0))
    if state.startswith("08") or error.diag.severity_nonlocalized in {"FATAL", "PANIC"}:
        return UnavailableError(text)
    if state in {SESSION_BUSY, "25006"}:
        return UnavailableError(text if state == SESSION_BUSY else _READ_ONLY, committed=False)
    if state in {"55P03", "40001", "40P01", "23505", "57014"}:  # a lock timeout that comes late reads as a cancellation
        return LockedError(f"the row is locked by another transaction ({text})")
    if state == "53100":
        return FullError(f"{text}; free up disk space")
    if state.startswith(("22", "23", "54", "P0", "XX")):  # data, constraints, limits, triggers, corruption
        return RejectedError(f"{text}; use a shorter agent key or message id" if "index row" in text else text)
    return StoreError(text, committed=False)


def _encode_write(write: Write) -> tuple[Any, ...]:
    key, expected, record = write
    if record is None:
        return key.encode(), expected, None, None, None, None, None
    return key.encode(), expected, record.version, record.queue.encode(), record.due_ms, record.header, record.body


def _decode_record(row: Any) -> StoredRecord:
    key, version, queue, *rest = row
    return StoredRecord(key.decode(), version, queue.decode(), *rest)
