"""All that a store holds, read with its own client."""

import sqlite3
from collections.abc import Iterable
from contextlib import closing
from typing import Any

import psycopg
import redis


def dump(url: str) -> list[tuple[str, bytes]]:
    """Each row of each table, or each element of each key, as the name of its table or key and its bytes."""
    if url.startswith("sqlite"):
        with closing(sqlite3.connect(url.removeprefix("sqlite://"))) as file:
            return _tables(file, "SELECT name FROM sqlite_master WHERE type = 'table'")
    if url.startswith("postgresql"):
        with psycopg.connect(url) as db:
            return _tables(db, "SELECT tablename FROM pg_tables WHERE schemaname = current_schema")
    with redis.Redis.from_url(url) as client:
        return [
            (key.decode(), _joined([key, *one]))
            for key in set(client.scan_iter(count=1_000))
            for one in _elements(client, key)
        ]


def _tables(db: Any, names: str) -> list[tuple[str, bytes]]:
    tables = [name for (name,) in db.execute(names).fetchall()]
    return [(name, _joined(row)) for name in tables for row in db.execute(f"SELECT * FROM {name}").fetchall()]


def _elements(client: Any, key: bytes) -> Any:
    return client.hgetall(key).items() if client.type(key) == b"hash" else client.zrange(key, 0, -1, withscores=True)


def _joined(values: Iterable[object]) -> bytes:
    return b" ".join(value if isinstance(value, bytes) else str(value).encode() for value in values)
