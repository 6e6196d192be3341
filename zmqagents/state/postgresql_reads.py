"""The reads of the PostgreSQL store: one statement for all reads of a kind.

They are no functions, so that a role that may not create any, and a standby, can read tables that were not upgraded.
"""

# ruff: noqa: S608 - only constants are interpolated

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import islice
from typing import Any, NamedTuple

from zmqagents.state.postgresql_client import Statement, bigints, byteas, texts
from zmqagents.state.postgresql_schema import HEAD_BYTES, QUEUED_HEAD, record_id
from zmqagents.state.reads import (
    CountQueues,
    GetOutcomes,
    GetRecords,
    ListQueue,
    ListRecords,
    ListRows,
    QueueCount,
    QueueCursor,
    key_range,
)
from zmqagents.state.records import StoredRecord
from zmqagents.state.store import Row

# The planner assumes an average queue and trusts stale statistics: it would scan or sort the table for one page.
BY_INDEX = ", ".join(f"set_config('{name}', 'off', true)" for name in ("enable_sort", "enable_seqscan", "jit"))

_RECORD = "key, version, queue, due_ms, header"
_RANGES = "unnest($1, $2, $3) WITH ORDINALITY AS asked (first, beyond, most, number)"
_AFTER_CURSOR = f"""queue = name AND (due_ms <> after_ms OR key > after_key)
    AND (due_ms, {QUEUED_HEAD}) >= (after_ms, substr(after_key, 1, {HEAD_BYTES}))"""

# A lateral subquery with a limit is always run once for each outer row, so its rows arrive in its own order.
_GET_RECORDS = f"""
SELECT record.* FROM unnest($1) AS name,
LATERAL (SELECT {_RECORD}, body FROM zmqagents_records WHERE (head, digest) = ({record_id("name")}) LIMIT 1) AS record
"""

_GET_OUTCOMES = """
SELECT (SELECT value FROM zmqagents_outcomes WHERE key = asked.key AND message_id = asked.message_id)
FROM unnest($1, $2) WITH ORDINALITY AS asked (key, message_id, number) ORDER BY number
"""

_LIST_ROWS = f"""
SELECT number, page.* FROM {_RANGES}, LATERAL (
    SELECT key, version, value FROM zmqagents_agents WHERE key >= first AND key < beyond ORDER BY key LIMIT most
) AS page
"""

_LIST_RECORDS = f"""
SELECT number, page.* FROM {_RANGES}, LATERAL (
    SELECT {_RECORD} FROM zmqagents_records
    WHERE head BETWEEN substr(first, 1, {HEAD_BYTES}) AND substr(beyond, 1, {HEAD_BYTES})
        AND key >= first AND key < beyond
    ORDER BY head, key LIMIT most
) AS page
"""

_LIST_QUEUES = f"""
SELECT number, page.* FROM unnest($1, $2, $3, $4) WITH ORDINALITY AS asked (name, after_ms, after_key, most, number),
LATERAL (
    SELECT {_RECORD} FROM zmqagents_records WHERE {_AFTER_CURSOR} ORDER BY due_ms, {QUEUED_HEAD}, key LIMIT most
) AS page
"""

_COUNT_QUEUES = f"""
SELECT number, page.* FROM unnest($1, $2, $3, $4, $5) WITH ORDINALITY
    AS asked (name, after_ms, after_key, until_ms, most, number),
LATERAL (
    SELECT count(*), min(due_ms), max(due_ms), (array_agg(key))[count(*)] FROM (
        SELECT due_ms, key FROM zmqagents_records WHERE {_AFTER_CURSOR} AND due_ms <= until_ms
        ORDER BY due_ms, {QUEUED_HEAD}, key LIMIT most
    ) AS due
) AS page
"""


class Query(NamedTuple):
    """The statement for some reads of one kind."""

    statement: Statement
    results: Callable[[list[Any]], list[Any]]
    """A function that turns the statement's rows into the result of each read."""


def _get_records(reads: Sequence[GetRecords]) -> Query:
    def results(rows: list[Any]) -> list[Any]:
        found = {record.key: record for record in (_record(*row) for row in rows)}
        return [[found.get(key) for key in read.keys] for read in reads]

    return Query(Statement(_GET_RECORDS, [texts({key: None for read in reads for key in read.keys})]), results)


def _get_outcomes(reads: Sequence[GetOutcomes]) -> Query:
    def results(rows: list[Any]) -> list[Any]:
        outcomes = (outcome for (outcome,) in rows)
        return [list(islice(outcomes, len(read.asked))) for read in reads]

    asked = [pair for read in reads for pair in read.asked]
    parameters = [texts(key for key, _ in asked), texts(message_id for _, message_id in asked)]
    return Query(Statement(_GET_OUTCOMES, parameters), results)


def _list_rows(reads: Sequence[ListRows]) -> Query:
    return Query(_in_ranges(_LIST_ROWS, reads), lambda rows: _pages(len(reads), rows, _row))


def _list_records(reads: Sequence[ListRecords]) -> Query:
    return Query(_in_ranges(_LIST_RECORDS, reads), lambda rows: _pages(len(reads), rows, _record))


def _list_queues(reads: Sequence[ListQueue]) -> Query:
    parameters = [*_cursors([read.after for read in reads]), bigints([read.limit for read in reads])]
    return Query(Statement(_LIST_QUEUES, parameters), lambda rows: _pages(len(reads), rows, _record))


def _count_queues(reads: Sequence[CountQueues]) -> Query:
    cursors = [cursor for read in reads for cursor in read.cursors]
    limits = [read.limit for read in reads for _ in read.cursors]
    untils_ms = [read.until_ms for read in reads for _ in read.cursors]

    def results(rows: list[Any]) -> list[Any]:
        counts = [QueueCount(0, None, None)] * len(cursors)
        for number, length, oldest_ms, latest_ms, key in rows:
            is_full_page = length == limits[number - 1]
            rest = QueueCursor(cursors[number - 1].queue, latest_ms, key.decode()) if is_full_page else None
            counts[number - 1] = QueueCount(length, oldest_ms, rest)
        remaining = iter(counts)
        return [list(islice(remaining, len(read.cursors))) for read in reads]

    return Query(Statement(_COUNT_QUEUES, [*_cursors(cursors), bigints(untils_ms), bigints(limits)]), results)


QUERIES: dict[type, Callable[[Any], Query]] = {
    GetRecords: _get_records,
    GetOutcomes: _get_outcomes,
    ListRows: _list_rows,
    ListRecords: _list_records,
    ListQueue: _list_queues,
    CountQueues: _count_queues,
}
"""The function that builds the query for each kind of read."""


def _in_ranges(text: str, reads: Sequence[ListRows | ListRecords]) -> Statement:
    firsts, beyonds = zip(*(key_range(read.prefix, read.after) for read in reads), strict=True)
    return Statement(text, [byteas(firsts), byteas(beyonds), bigints([read.limit for read in reads])])


def _cursors(cursors: Sequence[QueueCursor]) -> list[Any]:
    queues, dues_ms, keys = zip(*cursors, strict=True)
    return [texts(queues), bigints(dues_ms), texts(keys)]


def _pages(count: int, rows: list[Any], decode: Callable[..., Any]) -> list[Any]:
    pages: list[list[Any]] = [[] for _ in range(count)]
    for number, *columns in rows:
        pages[number - 1].append(decode(*columns))
    return pages


def _row(key: bytes, version: int, value: bytes | None) -> Row:
    return Row(key.decode(), version, value)


def _record(key: bytes, version: int, queue: bytes, *rest: Any) -> StoredRecord:
    return StoredRecord(key.decode(), version, queue.decode(), *rest)
