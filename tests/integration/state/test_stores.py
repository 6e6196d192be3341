"""Stores whose processes, servers and disks fail for real."""

from __future__ import annotations

import asyncio
import fcntl
import os
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from importlib import import_module
from pathlib import Path

import psycopg
import pytest
import redis

from tests.contract.transports import DEADLINE_S, eventually
from tests.integration.state.stored import opened
from tests.support.databases import PostgresqlServer, RedisServer, Server, running
from tests.support.processes import Launch
from tests.support.replication import ClusterNode
from zmqagents.errors import StoreError
from zmqagents.state import (
    Change,
    Row,
    Store,
    StoredRecord,
    Transaction,
    Write,
    open_store,
    postgresql,
    sqlite_file,
    sqlite_tables,
)

pytestmark = pytest.mark.integration


@pytest.fixture(params=["redis", "postgresql"])
def server(request: pytest.FixtureRequest) -> Server:
    found: Server = request.getfixturevalue(f"{request.param}_server")
    return found


@pytest.fixture(params=["sqlite", "redis", "postgresql"])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "sqlite":
        return f"sqlite://{tmp_path}/shop.db"
    server: Server = request.getfixturevalue(f"{request.param}_server")
    return server.fresh_url()


# For each engine, a step to a layout that doesn't exist yet.
STEPS = {
    "zmqagents.state.sqlite": ("UPDATE agents SET value = CAST(value || ', and migrated' AS BLOB)",),
    "zmqagents.state.redis": "redis.call('HSET', KEYS[1] .. ':agent:cart/1', 'value', 'from before, and migrated')",
    "zmqagents.state.postgresql": "UPDATE zmqagents_agents SET value = value || ', and migrated'::bytea",
}


async def keep(store: Store, value: bytes = b"state") -> Row:
    [row] = await store.claim(["cart/1"])
    assert await store.commit([Change("cart/1", row.version, value)]) == [True]
    return row._replace(value=value)


@contextmanager
def patience(store: Store) -> Iterator[None]:
    """In the block, the store may take as long as a busy machine does."""
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(store, "_timeout_s", DEADLINE_S)
        yield


def confirmed(journal: Path) -> dict[str, int]:
    """The last number of each row that the program has written down."""
    return {key: int(number) for key, number in map(str.split, journal.read_text().splitlines())}


async def test_every_confirmed_commit_survives_a_killed_process(url: str, launch: Launch, tmp_path: Path) -> None:
    keys = [f"counter/{number}" for number in range(20)]
    program = await launch("committer", url=url, keys=keys, journal=f"{tmp_path}/journal", until=10_000, report_at=5)
    await program.all_reports("counted", len(keys))
    program.kill()
    await program.exit_code()
    store = open_store(url)
    rows = await store.claim(keys)
    for key, number in confirmed(tmp_path / "journal").items():
        value = rows[keys.index(key)].value or b""
        assert number <= int(value) <= number + 1
        assert await store.outcomes([(key, f"m{number}"), (key, f"m{int(value)}")]) == [b"done", b"done"]
    await store.close()


async def test_killed_server_restarts_with_its_data(server: Server, monkeypatch) -> None:
    monkeypatch.setattr("zmqagents.state.server.RECONNECT_S", 0.0)
    store = open_store(server.fresh_url())
    row = await keep(store, b"first")
    async with server.down():
        for _ in range(2):
            with pytest.raises(StoreError, match="refused"):
                await store.commit([Change("cart/1", row.version, b"lost")])
    assert (await store.claim(["cart/1"]))[0].value == b"first"
    await store.close()


async def test_server_restart_is_invisible_to_an_idle_client(server: Server) -> None:
    store = open_store(server.fresh_url())
    row = await keep(store)
    async with server.down():
        pass
    assert await store.commit([Change("cart/1", row.version, b"new")]) == [True]
    await store.close()


async def test_frozen_server_fails_its_callers_in_time_and_then_recovers(server: Server) -> None:
    store = open_store(server.fresh_url(), timeout_s=0.5)
    with patience(store):
        await keep(store, b"first")
    for process in server.processes():
        process.suspend()
    try:
        with pytest.raises(StoreError, match=r"no response within 0\.5 s"):
            await store.claim(["cart/1"])
    finally:
        for process in server.processes():
            process.resume()
    with patience(store):
        assert (await store.claim(["cart/1"]))[0].value == b"first"
    await store.close()


async def test_older_layout_is_migrated_and_then_refused_by_older_versions(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = import_module(f"zmqagents.state.{'redis' if url.startswith('unix') else url.partition(':')[0]}")
    old, new = open_store(url), open_store(url)
    await keep(old, b"from before")
    known = engine.LAYOUTS
    monkeypatch.setattr(engine, "LAYOUTS", (*known, STEPS[engine.__name__]))
    identity = await new.open()
    assert identity == await old.open()
    assert (await new.claim(["cart/1"]))[0].value == b"from before, and migrated"
    monkeypatch.setattr(engine, "LAYOUTS", known)
    older = open_store(url)
    with pytest.raises(StoreError, match=r"its layout \(2\) is from a newer zmqagents"):
        await older.open()
    for store in (old, new, older):
        await store.close()


async def test_tables_that_another_process_creates_during_the_inspection_are_not_incomplete(postgresql_server):
    url = postgresql_server.fresh_url()
    async with await psycopg.AsyncConnection.connect(url, autocommit=True) as inspector:
        await inspector.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")  # holds the snapshot of the race
        await (other := open_store(url)).open()
        await other.close()
        _, has_tables, *_, lacks_keys = await (await inspector.execute(postgresql._INSPECT)).fetchone()
    assert (has_tables, lacks_keys) == (True, False)


# Redis


async def test_redis_that_has_lost_its_data_is_refused() -> None:
    with running(RedisServer("--appendonly", "no")) as server:
        store = open_store(f"{server.url}?allow_data_loss=true")
        await keep(store)
        async with server.down():
            pass
        with pytest.raises(StoreError, match="its data has gone"):
            await store.claim(["cart/1"])
        with pytest.raises(StoreError, match="restart all processes that use it"):
            await store.claim(["cart/1"])
        await store.close()


async def test_any_node_of_a_redis_cluster_gives_access_to_the_states() -> None:
    with running(ClusterNode()) as first, running(ClusterNode()) as second:
        first.ask("CLUSTER ADDSLOTSRANGE", 0, 8_191)
        second.ask("CLUSTER ADDSLOTSRANGE", 8_192, 16_383)
        first.ask("CLUSTER MEET", "127.0.0.1", second.port, second.bus_port)
        await eventually(
            lambda: {node.ask("CLUSTER INFO")["cluster_state"] for node in (first, second)} == {"ok"}, "a cluster"
        )
        one, other = open_store(first.url), open_store(second.url)
        await keep(one, b"state")
        assert (await other.claim(["cart/1"]))[0].value == b"state"
        await one.close()
        await other.close()


# Old outcomes


async def keep_outcomes(url: str, count: int) -> None:
    store = open_store(url)
    [row] = await store.claim(["cart/1"])
    for number in range(count):
        assert await store.commit([Change("cart/1", row.version, None, {f"m{number}": b"done"})]) == [True]
    await store.close()


async def test_sqlite_deletes_old_outcomes_as_new_ones_come(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlite_tables, "OUTCOMES_KEPT_S", -2)
    await keep_outcomes(f"sqlite://{tmp_path}/shop.db", 20)
    with closing(sqlite3.connect(tmp_path / "shop.db")) as db:
        assert db.execute("SELECT count(*) < 3 FROM outcomes").fetchone() == (1,)


def expire_postgresql_outcomes(monkeypatch):
    for name in ("ADDITIONS", "COMMIT_FUNCTION"):
        monkeypatch.setattr(postgresql, name, getattr(postgresql, name).replace("'600 s'", "'-2 s'"))


async def test_postgresql_deletes_old_outcomes_as_new_ones_come(
    postgresql_server: PostgresqlServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(postgresql, "_PURGE_AFTER", 3)
    expire_postgresql_outcomes(monkeypatch)
    url = postgresql_server.fresh_url()
    await keep_outcomes(url, 20)
    with psycopg.connect(url) as db:
        assert db.execute("SELECT count(*) < 7 FROM zmqagents_outcomes").fetchone() == (True,)


async def test_postgresql_outcomes_are_purged_by_short_lived_processes(postgresql_server, monkeypatch):
    expire_postgresql_outcomes(monkeypatch)
    url = postgresql_server.fresh_url()
    for count in (5, 1):
        await keep_outcomes(url, count)
    with psycopg.connect(url) as db:
        assert db.execute("SELECT count(*) FROM zmqagents_outcomes").fetchone() == (1,)


async def test_redis_deletes_outcomes_by_itself(redis_server: RedisServer) -> None:
    url = redis_server.fresh_url()
    await keep_outcomes(url, 1)
    with redis.Redis.from_url(url) as client:
        [key] = client.keys("*outcomes*")
        assert 600 <= client.ttl(key) <= 1_200


# SQLite


async def failure(path: Path) -> str:
    """What is said when the file is used."""
    store = open_store(f"sqlite://{path}")
    with pytest.raises(StoreError) as raised:
        await keep(store)
    await store.close()
    return str(raised.value)


async def test_processes_write_to_one_file_concurrently(launch: Launch, tmp_path: Path) -> None:
    url, journal = f"sqlite://{tmp_path}/shop.db", tmp_path / "journal"
    keys = [f"counter/{number}" for number in range(4)]
    programs = [
        await launch("committer", url=url, keys=[key], journal=str(journal), until=50, report_at=50) for key in keys
    ]
    assert [await program.exit_code() for program in programs] == [0] * 4
    assert confirmed(journal) == dict.fromkeys(keys, 50)


async def test_file_and_its_folder_are_private_to_the_user(tmp_path: Path) -> None:
    store = open_store(f"sqlite://{tmp_path}/new/folder/shop.db")
    await keep(store)
    files = list((tmp_path / "new/folder").iterdir())
    assert {path.name for path in files} == {"shop.db", "shop.db-lock", "shop.db-shm", "shop.db-wal"}
    assert {path.stat().st_mode & 0o777 for path in files} == {0o600}
    await store.close()


async def test_statistics_of_small_tables_cause_no_scans_when_they_have_grown(tmp_path):
    async def count_steps():
        steps, records = [], [StoredRecord(key, 1, "q", 0, b"", b"body") for key in ("a", "b", "c")]
        async with opened(f"sqlite://{tmp_path}/shop.db") as store:
            await store.open()
            await store.engine._in_thread(
                lambda: store.engine._file._db.set_progress_handler(lambda: steps.append(1), 100)
            )
            rows = await store.claim(["a/1", "a/2", "a/3"])
            await store.transact([Transaction([Write(record.key, None, record)]) for record in records])
            await store.get_records(["a", "b"])
            await store.commit([Change(row.key, row.version, b"state", {"id": b""}) for row in rows[:1]])
            deletions = [Change(row.key, row.version, b"") for row in rows[1:]]
            await store.transact([Transaction([Write(key, None, None) for key in "bc"], deletions)])
            await store.forget(["a/2"])
            await store.queue_sizes(["q"], 0)
            await store.rows("a/", "", 1)
            await store.list_records("a", "", 1)
        return len(steps)

    few = await count_steps()
    with closing(sqlite3.connect(tmp_path / "shop.db")) as db, db:
        db.execute("ANALYZE")
        for insert in (
            "agents VALUES (?1, 1, '')",
            "outcomes VALUES (?1, '', '', 1e10)",
            "records VALUES (?1, ?1, 1, 'other', 0, '')",
            "bodies VALUES (?1, '')",
        ):
            db.executemany(f"INSERT INTO {insert}", [(number,) for number in range(100, 5_000)])
    assert await count_steps() < few + 20


async def test_file_of_another_format_is_left_untouched(tmp_path: Path) -> None:
    file = tmp_path / "shop.db"
    file.write_text("A shopping list, and certainly no database. " * 30)
    assert "file is not a database; name another file" in await failure(file)
    assert file.read_text().startswith("A shopping list")


async def test_damaged_file_is_an_error(tmp_path: Path) -> None:
    file = tmp_path / "shop.db"
    store = open_store(f"sqlite://{file}")
    await keep(store, bytes(100_000))
    await store.close()
    with file.open("r+b") as content:
        content.seek(4_096)
        content.write(b"\xff" * 60_000)
    assert "malformed; restore a backup" in await failure(file)


async def test_unwritable_location_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "shop.db").mkdir()
    assert "unable to open database file; let this user write" in await failure(tmp_path / "shop.db")
    assert f"File exists: {__file__}" in await failure(Path(__file__) / "shop.db")


async def test_file_on_a_network_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    kind = sqlite_file._file_system(tmp_path)
    monkeypatch.setattr(sqlite_file, "_NETWORK_FILE_SYSTEMS", {kind})
    assert f"SQLite can't share a file over {kind}; name one on a disk of this host" in await failure(tmp_path / "a.db")


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lists its mounts")
def test_mount_point_may_have_a_name_in_any_encoding(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    device = tmp_path.stat().st_dev
    mounts = tmp_path / "mountinfo"
    mounts.write_bytes(b"1 0 %d:%d / /media/B\xfcro rw - nfs4 nas:/ rw\n" % (os.major(device), os.minor(device)))
    monkeypatch.setattr(sqlite_file, "Path", lambda _: mounts)
    assert sqlite_file._file_system(tmp_path) == "nfs4"


VISITOR = """
import sqlite3, sys
visitor = sqlite3.connect(sys.argv[1])
visitor.execute("SELECT * FROM agents").fetchall()
visitor.close()
"""


async def test_two_stores_of_one_process_keep_their_locks_on_a_file(tmp_path: Path) -> None:
    first, second = (open_store(f"sqlite://{tmp_path}/shop.db") for _ in range(2))
    row = await keep(first, b"first")
    await second.open()
    await second.close()
    # Whoever finds no lock on the file thinks that it is the last one, and deletes the log of the others.
    other = await asyncio.create_subprocess_exec(sys.executable, "-c", VISITOR, tmp_path / "shop.db")
    assert await other.wait() == 0
    assert (tmp_path / "shop.db-wal").exists()
    assert await first.commit([Change("cart/1", row.version, b"second")]) == [True]
    await first.close()


async def test_file_that_another_program_keeps_locked_is_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sqlite_file, "_LOCKED_S", 0.05)
    store = open_store(f"sqlite://{tmp_path}/shop.db")
    await keep(store)
    other = sqlite3.connect(tmp_path / "shop.db", isolation_level=None)
    other.execute("BEGIN IMMEDIATE")
    with pytest.raises(StoreError, match="database is locked; another program holds its lock; stop that program"):
        await store.claim(["cart/1"])
    other.close()
    await keep(store)
    await store.close()


async def test_wait_for_a_frozen_lock_holder_is_bounded(tmp_path: Path) -> None:
    store = open_store(f"sqlite://{tmp_path}/shop.db", timeout_s=0.3)
    with patience(store):
        await keep(store)
    with (tmp_path / "shop.db-lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(StoreError, match=r"no response within 0\.3 s"):
            await store.claim(["cart/1"])
    with patience(store):
        await keep(store)
    await store.close()


PROGRAM = """
import asyncio
from zmqagents.state import open_store

async def main():
    await open_store({url!r}).claim(["cart/1"])

asyncio.run(main())
"""


def test_program_that_never_closes_its_store_ends(tmp_path: Path) -> None:
    program = PROGRAM.format(url=f"sqlite://{tmp_path}/shop.db")
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, timeout=DEADLINE_S, check=False)
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, b"", b"")
