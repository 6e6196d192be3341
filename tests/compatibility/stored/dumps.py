"""Dumps the stores of each engine as JSON lists, and restores them, without using the package."""

import sqlite3
import subprocess
import uuid
from contextlib import closing

import psycopg
import redis

from tests.support.requirements import require_tool

# -- SQLite: SQL statements ----------------------------------------------------------------------------------------


def _dump_sqlite(url):
    with closing(sqlite3.connect(url.removeprefix("sqlite://"))) as db, closing(sqlite3.connect(":memory:")) as copy:
        pragmas = [(name, *db.execute(f"PRAGMA {name}").fetchone()) for name in ("user_version", "journal_mode")]
        dump = [*(f"PRAGMA {name} = {value};" for name, value in pragmas), *db.iterdump()]
        copy.executescript("\n".join(dump))
        assert _rows_of(copy) == _rows_of(db), "the dump differs, perhaps since it cuts a text at NUL"
    return dump


def _rows_of(db):
    tables = db.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall()
    return {name: db.execute(f"SELECT * FROM {name}").fetchall() for (name,) in tables}


def lines_of_sqlite(url):
    """Each row as text, in which a test can search for keys and values."""
    with closing(sqlite3.connect(url.removeprefix("sqlite://"))) as db:
        return [repr(row) for rows in _rows_of(db).values() for row in rows]


def _restore_sqlite(dump, url, behind_s):
    with closing(sqlite3.connect(url.removeprefix("sqlite://"))) as db:
        db.executescript("\n".join(["PRAGMA synchronous = OFF;", *dump]))


# -- Redis: commands, whose bytes are written as Latin-1 -----------------------------------------------------------


def _dump_redis(url):
    commands = []
    with redis.Redis.from_url(url) as client:
        for key in sorted(client.keys()):
            kind = client.type(key)
            if kind == b"hash":
                commands += [[b"HSET", key, *item] for item in sorted(client.hgetall(key).items())]
            else:
                assert kind == b"zset", (key, kind)
                members = client.zrange(key, 0, -1, withscores=True)
                commands += [[b"ZADD", key, b"%r" % score, member] for member, score in members]
            if (expires_s := client.expiretime(key)) > 0:
                commands.append([b"EXPIREAT", key, b"%d" % expires_s])
    return [[word.decode("latin-1") for word in command] for command in commands]


def _restore_redis(dump, url, behind_s):
    with redis.Redis.from_url(url) as client, client.pipeline() as pipeline:
        for command, key, *rest in dump:
            words = [str(int(rest[0]) + behind_s)] if command == "EXPIREAT" else rest
            pipeline.execute_command(command, *(word.encode("latin-1") for word in (key, *words)))
        pipeline.execute()


# -- PostgreSQL: the lines of pg_dump ------------------------------------------------------------------------------

# The search path puts these before the built-in functions.
_POSTGRESQL_CLOCK = """
CREATE SCHEMA earlier;
CREATE FUNCTION earlier.now() RETURNS timestamptz STABLE RETURN pg_catalog.now() - interval '{0} s';
CREATE FUNCTION earlier.clock_timestamp() RETURNS timestamptz RETURN pg_catalog.clock_timestamp() - interval '{0} s';
ALTER DATABASE {1} SET search_path = public, earlier, pg_catalog;
"""


def new_database(server):
    """The URL of an empty PostgreSQL database. A dump names its schema, which therefore has to be ``public``."""
    name = f"stored_{uuid.uuid4().hex}"
    with psycopg.connect(server.fresh_url(), autocommit=True) as db:
        db.execute(f"CREATE DATABASE {name}")
        db.execute(f"ALTER DATABASE {name} SET search_path = public")
    return f"postgresql://postgres@/{name}?host={server.folder}"


def _dump_postgresql(url):
    command = [require_tool("pg_dump"), "--inserts", "--no-owner", url]
    lines = subprocess.run(command, capture_output=True, text=True, check=True).stdout.split("\n")
    # Only psql or a recent server understands these, or they describe the machine.
    omitted = ("\\restrict ", "\\unrestrict ", "SET transaction_timeout ", "-- Dumped ")
    return [line for line in lines if not line.startswith(omitted)]


def _restore_postgresql(dump, url, behind_s):
    with psycopg.connect(url) as db:
        db.execute("\n".join(dump))
        db.execute(_POSTGRESQL_CLOCK.format(behind_s, db.info.dbname))


DUMP = {"sqlite": _dump_sqlite, "redis": _dump_redis, "postgresql": _dump_postgresql}
RESTORE = {"sqlite": _restore_sqlite, "redis": _restore_redis, "postgresql": _restore_postgresql}
