"""Stores that are out of memory or disk space."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import tempfile
from contextlib import suppress
from pathlib import Path

import pytest
import redis

from tests.integration.state.stored import opened, values
from tests.support.databases import PostgresqlServer, RedisServer, running
from tests.support.replication import USER, sql
from tests.support.requirements import require, require_root
from zmqagents.errors import StoreError
from zmqagents.state import ABSENT, Change, StoredRecord, Transaction, Write

pytestmark = pytest.mark.integration

JOBS = [f"job/{number}" for number in range(100)]


@pytest.fixture
def small_disk():
    require_root("to mount a small disk")
    with tempfile.TemporaryDirectory() as folder:
        mount = ["mount", "-t", "tmpfs", "-o", "size=16m", "tmpfs", folder]
        mounted = subprocess.run(mount, capture_output=True, check=False)
        require(mounted.returncode == 0, f"needs to mount a small disk ({mounted.stderr.decode().strip()})")
        yield Path(folder)
        subprocess.run(["umount", folder], check=True)


def fill(disk):
    with suppress(OSError), (disk / "other").open("ab", buffering=0) as other:
        while other.write(bytes(4_096)):
            pass


@pytest.fixture(params=["sqlite", "redis", "postgresql"])
def limited(request):
    """A store's URL, and a function that takes all its free space away."""
    if request.param == "redis":
        with running(RedisServer()) as server, redis.Redis.from_url(server.url) as client:
            yield server.url, lambda: client.config_set("maxmemory", 1)
        return
    disk = request.getfixturevalue("small_disk")
    if request.param == "sqlite":
        yield f"sqlite://{disk}/shop.db", lambda: fill(disk)
        return
    with running(PostgresqlServer()) as server:  # with its log on another disk: it stops when that one is full
        shutil.chown(disk, USER)
        sql(server._url, f"CREATE TABLESPACE small LOCATION '{disk}'")
        yield server.fresh_url() + "%20-cdefault_tablespace%3Dsmall", lambda: fill(disk)


def insert(key, size_bytes=10_000):
    return Transaction([Write(key, ABSENT, StoredRecord(key, 1, "jobs", 0, b"", os.urandom(size_bytes)))])


def delete(key):
    return Transaction([Write(key, 1, None)])


async def exhaust(store):
    with pytest.raises(StoreError, match=r"full|space") as refused:
        for number in range(10_000):
            await store.transact([insert(f"more/{number}")])
    assert refused.value.committed is False


async def test_full_store_deletes_beside_refused_writes(limited):
    url, take_space = limited
    async with opened(url) as store:
        await store.transact(list(map(insert, JOBS)))
        rows = await store.claim(["cart/forgotten", "cart/expired"])
        await store.commit([Change(row.key, row.version, os.urandom(10_000)) for row in rows])
        take_space()
        await exhaust(store)
        batch = [delete(JOBS[0]), insert("large", 5_000_000), delete(JOBS[1])]
        first, large, second = await asyncio.gather(*(store.transact([one]) for one in batch), return_exceptions=True)
        assert (first, type(large), second) == ([True], StoreError, [True])
        take_space()
        assert all(await store.transact(list(map(delete, JOBS[2:]))))
        await store.forget(["cart/forgotten"])
        [row] = await store.claim(["cart/expired"])
        assert await store.commit([Change(row.key, row.version, b"")]) == [True]
        assert await store.list_records("job/", "", 9) == await store.rows("", "", 9) == []


async def test_process_starts_and_deletes_on_full_store(limited):
    url, take_space = limited
    async with opened(url) as store:
        await store.transact(list(map(insert, JOBS)))
    take_space()
    async with opened(url) as store:
        await store.start("shop")
        assert all(await store.transact(list(map(delete, JOBS))))


async def test_postgresql_deletes_without_space_for_session_or_marker(postgresql_server):
    url = postgresql_server.fresh_url()
    async with opened(url) as store:
        await store.transact([insert("job")])
        store.engine.hold("cart/1")
        [row] = await store.claim(["cart/1"])
        await store.commit([Change(row.key, row.version, os.urandom(200_000), {"id": b"response"})])
        sql(
            url,
            "CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE disk_full; END';"
            "CREATE TRIGGER fail BEFORE UPDATE ON zmqagents_sessions EXECUTE FUNCTION fail()",
        )
        assert await store.transact([delete("job")]) == [True]
        await store.forget(["cart/1"])
    assert sql(url, "SELECT key FROM zmqagents_records UNION SELECT key FROM zmqagents_outcomes") == []
    assert await values(url) == {}


async def test_sqlite_reuses_deleted_space_and_grows_again_once_disk_has_space(small_disk, monkeypatch):
    monkeypatch.setattr("zmqagents.state.sqlite_reserve._CHECK_S", 0)
    async with opened(f"sqlite://{small_disk}/shop.db") as store:
        await store.transact(list(map(insert, JOBS)))
        fill(small_disk)
        await exhaust(store)
        for _ in range(5):
            assert all(await store.transact(list(map(delete, JOBS[:50]))))
            assert all([(await store.transact([insert(key, 8_000)]))[0] for key in JOBS[:50]])
        (small_disk / "other").unlink()
        assert await store.transact([insert("large", 3_000_000)]) == [True]
