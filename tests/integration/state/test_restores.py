"""Stores that are deleted, replaced and restored while processes run."""

from __future__ import annotations

import asyncio
import re
import shutil
import subprocess
import sys
import uuid
from contextlib import asynccontextmanager

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.integration.state.stored import live_row, opened, values
from tests.support.clusters import eventually, within
from tests.support.databases import running
from tests.support.ports import free_port
from tests.support.replication import TcpRedis, lost_writes, sql
from tests.support.requirements import require_tool
from zmqagents import ZmqAgentRuntime, wait_for_signal
from zmqagents.errors import StateError, StoreError
from zmqagents.state import Change, StoredRecord, Transaction, Write

pytestmark = pytest.mark.integration

GONE = "its data has gone"


async def run(*command, stdin=None):
    done = await asyncio.to_thread(subprocess.run, list(map(str, command)), input=stdin, capture_output=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


class Sqlite:
    """The guide's procedure, as are the two classes below."""

    def __init__(self, folder):
        self.file, self.backup = folder / "shop.db", folder / "backup.db"
        self.url = f"sqlite://{self.file}"

    async def back_up(self):
        await run(require_tool("sqlite3"), "-cmd", ".timeout 10000", self.file, f"VACUUM INTO '{self.backup}'")

    async def restore(self):
        await run(require_tool("sqlite3"), "-cmd", ".timeout 10000", self.file, f".restore {self.backup}")


class Postgresql:
    def __init__(self, folder, server):
        self.name, self.admin, self.programs = f"db{uuid.uuid4().hex}", server._url, server._programs
        self.url, self.backup = server._url.replace("/postgres?", f"/{self.name}?"), folder / "backup.dump"
        sql(self.admin, f"CREATE DATABASE {self.name}")

    async def back_up(self):
        await run(self.programs / "pg_dump", "--format=custom", f"--file={self.backup}", self.url)

    async def restore(self):
        await self.load("--clean", "--if-exists", "--single-transaction")

    async def load(self, *options):
        await run(self.programs / "pg_restore", *options, f"--dbname={self.url}", self.backup)

    def recreate(self):
        sql(self.admin, f"DROP DATABASE {self.name} WITH (FORCE)")
        sql(self.admin, f"CREATE DATABASE {self.name}")


class Redis:
    def __init__(self, folder, server):
        self.server, self.url, self.backup = server, f"{server.url}?allow_data_loss=true", folder / "backup.rdb"

    async def back_up(self):
        await run("redis-cli", "-u", self.server.url, "--rdb", self.backup)

    async def restore(self):
        source = TcpRedis("--appendonly", "no")  # or it would ignore the snapshot
        shutil.copy(self.backup, source.folder / "dump.rdb")
        with running(source):
            source.ask("HSET", "{zmqagents}", "restored", 1_800_000_000)
            self.server.ask("REPLICAOF", "127.0.0.1", source.port)
            await eventually(self.server.is_replicating)
            self.server.ask("REPLICAOF", "NO", "ONE")


@pytest.fixture
def sqlite(tmp_path):
    return Sqlite(tmp_path)


@pytest.fixture
def postgresql(tmp_path, postgresql_server):
    return Postgresql(tmp_path, postgresql_server)


@pytest.fixture
def redis(tmp_path):
    with running(TcpRedis("--appendonly", "no")) as server:  # so that a restart loads a snapshot
        yield Redis(tmp_path, server)


@pytest.fixture(params=["redis", "postgresql"])
def server_url(request):
    return request.getfixturevalue(f"{request.param}_server").fresh_url()


class Account(RoutedAgent):
    total = 0

    @rpc
    async def on_amount(self, message: int, ctx: MessageContext) -> int:
        self.total += message
        return self.total

    @rpc
    async def on_order(self, message: str, ctx: MessageContext) -> int:
        self.total += await wait_for_signal("amount")
        return self.total

    async def save_state(self):
        return {"total": self.total}

    async def load_state(self, state):
        self.total = state["total"]


@asynccontextmanager
async def two_workers(url):
    options = {"cluster": uuid.uuid4().hex, "discovery": "none", "listen": "loopback", "state": url}
    port = free_port()
    first = ZmqAgentRuntime(**options, instance_id="first", port=port)
    await Account.register(first, "account", lambda: Account("Adds."))
    async with first:
        second = ZmqAgentRuntime(**options, instance_id="second", seeds=[f"tcp://127.0.0.1:{port}"])
        await Account.register(second, "account", lambda: Account("Adds."))
        async with second:
            for runtime in (first, second):
                await runtime.wait_for_agents("account", 2)
            yield first


async def once_available(call):
    async def retry():
        while True:
            try:
                return await call()
            except StateError, StoreError:
                await asyncio.sleep(0.05)

    return await within(retry())


async def until_waiting(job):
    while (await job.status()).state != "waiting":  # noqa: ASYNC110
        await asyncio.sleep(0.02)


@pytest.mark.parametrize("engine", ["sqlite", "postgresql", "redis"])
async def test_running_workers_continue_from_the_backup_that_the_guide_restores(engine, request):
    def add(amount, agent):
        return once_available(lambda: runtime.send_message(amount, agent))

    database = request.getfixturevalue(engine)
    agents, customer = [AgentId("account", str(number)) for number in range(8)], AgentId("account", "customer")
    async with two_workers(database.url) as runtime:
        await asyncio.gather(*(add(1, agent) for agent in agents))
        order = await runtime.submit("order", customer)
        await within(until_waiting(order))
        await database.back_up()
        assert await asyncio.gather(*(add(100, agent) for agent in agents)) == [101] * 8
        await order.signal("amount", 100)
        assert await within(order.result()) == 100

        await database.restore()

        assert await asyncio.gather(*(add(1, agent) for agent in agents)) == [2] * 8
        order = runtime.job(customer, order.id)
        await within(until_waiting(order))
        await order.signal("amount", 7)
        assert await within(order.result()) == 7
    stored = await values(database.url)
    assert [stored[str(agent)] for agent in (*agents, customer)] == [b'{"total":2}'] * 8 + [b'{"total":7}']


async def claimed(store, key="a/1"):
    """Claims a row as an agent does, and returns a function that gives whether a write to it was accepted."""

    async def write(value):
        return await store.commit([Change(key, row.version, value)]) == [True]

    store.engine.hold(key)
    [row] = await store.claim([key])
    return write


# SQLite


@pytest.mark.parametrize("deleted", [("",), ("", "-wal", "-shm"), ("", "-wal", "-shm", "-lock")])
async def test_deleted_file_is_refused_until_a_backup_takes_its_place(sqlite, deleted, caplog):
    async with opened(sqlite.url) as store:
        changed, unchanged = await claimed(store), await claimed(store, "a/2")
        await asyncio.gather(changed(b"old"), unchanged(b"old"))
        await sqlite.back_up()
        await changed(b"new")
        for suffix in deleted:
            sqlite.file.with_name(f"shop.db{suffix}").unlink()
        for _ in range(2):
            with pytest.raises(StoreError, match=GONE) as raised:
                await changed(b"lost")
            assert raised.value.committed is False
        assert not sqlite.file.exists()
        sqlite.backup.rename(sqlite.file)
        assert [await changed(b"stale"), await unchanged(b"next")] == [False, True]
    assert await values(sqlite.url) == {"a/1": b"old", "a/2": b"next"}
    assert caplog.text.count(GONE) == 1


async def test_log_of_a_swapped_file_goes_with_that_file_and_not_into_the_backup(sqlite):
    moved = sqlite.file.with_name("moved.db")
    async with opened(sqlite.url) as store, opened(sqlite.url) as other:
        write = await claimed(store)
        await write(b"old")
        await sqlite.back_up()
        await asyncio.gather(write(b"new"), other.open())
        sqlite.file.rename(moved)
        sqlite.backup.rename(sqlite.file)
        assert not await write(b"stale")
        assert await (await claimed(other, "a/2"))(b"next")
    assert await values(sqlite.url) == {"a/1": b"old", "a/2": b"next"}
    assert await values(f"sqlite://{moved}") == {"a/1": b"new"}


CRASHING_WRITER = """
import asyncio, os, sys
from tests.integration.state.test_restores import claimed, opened

async def main():
    async with opened(sys.argv[1]) as store:
        await (await claimed(store))(b"new")
        os._exit(0)

asyncio.run(main())
"""


async def test_log_that_a_crash_has_left_is_not_applied_to_a_backup(sqlite):
    async with opened(sqlite.url) as store:
        await (await claimed(store))(b"old")
        await sqlite.back_up()
    await run(sys.executable, "-c", CRASHING_WRITER, sqlite.url)
    copy = shutil.copytree(sqlite.file.parent, sqlite.file.parent / "copy")
    assert await values(f"sqlite://{copy / sqlite.file.name}") == {"a/1": b"new"}
    sqlite.backup.rename(sqlite.file)
    with pytest.raises(StoreError, match=r"was replaced.*delete shop\.db-wal"):
        await values(sqlite.url)
    sqlite.file.with_name("shop.db-wal").unlink()
    assert await values(sqlite.url) == {"a/1": b"old"}


async def test_commit_is_not_confirmed_if_its_file_is_deleted_meanwhile(sqlite):
    def delete_at_commit(statement):
        if statement == "COMMIT":
            sqlite.file.unlink()

    async with opened(sqlite.url) as store:
        write = await claimed(store)
        await store.engine._in_thread(lambda: store.engine._file._db.set_trace_callback(delete_at_commit))
        with pytest.raises(StoreError, match="during a commit") as raised:
            await write(b"lost")
    assert raised.value.committed is None


async def test_other_store_that_is_restored_in_place_is_refused(sqlite):
    await values(f"sqlite://{sqlite.backup}")
    async with opened(sqlite.url) as store:
        await store.open()
        await sqlite.restore()
        with pytest.raises(StoreError, match=GONE):
            await store.claim(["a/1"])
    assert await values(sqlite.url) == {}


async def test_vacuum_fences_no_agent(sqlite):
    async with opened(sqlite.url) as store:
        write = await claimed(store)
        await write(b"first")
        await run(require_tool("sqlite3"), sqlite.file, "VACUUM; ANALYZE")
        assert await write(b"second")


# PostgreSQL


async def test_recreated_database_is_left_alone_until_the_whole_dump_is_loaded(postgresql):
    async with opened(postgresql.url) as store:
        write = await claimed(store)
        await write(b"old")
        await postgresql.back_up()
        await write(b"new")
        postgresql.recreate()
        with pytest.raises(StoreError, match=GONE):
            await write(b"lost")
        assert sql(postgresql.url, "SELECT relname FROM pg_class WHERE relname ~ 'zmqagents'") == []
        for section in ("pre-data", "data"):
            await postgresql.load(f"--section={section}")
            for attempt in (write(b"lost"), values(postgresql.url)):
                with pytest.raises(StoreError, match="while a dump is being loaded"):
                    await attempt
        await postgresql.load("--section=post-data")
        assert not await write(b"stale")
        assert await values(postgresql.url) == {"a/1": b"old"}
        assert await (await claimed(store))(b"next")


async def test_connection_that_outlives_its_tables_reads_nothing_from_half_a_dump(postgresql):
    async with opened(postgresql.url) as store:
        await (await claimed(store))(b"old")
        await postgresql.back_up()
        sql(postgresql.url, "DROP SCHEMA zmqagents CASCADE")
        await postgresql.load("--section=pre-data")
        with pytest.raises(StoreError, match="while a dump is being loaded"):
            await store.rows("", "", 1)


async def test_error_for_two_identities_gives_the_sql_that_repairs_them(postgresql):
    async with opened(postgresql.url) as store:
        identity = await store.open()
        await (await claimed(store))(b"old")
    dump = await run(postgresql.programs / "pg_dump", postgresql.url)
    postgresql.recreate()
    await values(postgresql.url)
    await run(postgresql.programs / "psql", "-X", postgresql.url, stdin=dump)
    with pytest.raises(StoreError, match="it has 2 identities") as raised:
        await values(postgresql.url)
    sql(postgresql.url, re.search(r"DELETE .*", str(raised.value))[0])
    async with opened(postgresql.url) as store:
        assert await store.open() == identity
    assert await values(postgresql.url) == {"a/1": b"old"}


# Redis


async def test_flushed_redis_is_left_alone_until_even_an_unmarked_backup_is_loaded(redis):
    async with opened(redis.url) as store:
        write = await claimed(store)
        await write(b"old")
        await redis.back_up()
        await write(b"new")
        redis.server.ask("FLUSHALL")
        for _ in range(2):
            with pytest.raises(StoreError, match=GONE) as raised:
                await write(b"lost")
            assert raised.value.committed is False
        assert redis.server.ask("DBSIZE") == 0
        async with redis.server.down():
            shutil.copy(redis.backup, redis.server.folder / "dump.rdb")
        assert not await write(b"stale")
    assert await values(redis.url) == {"a/1": b"old"}


# Snapshots, which nothing but their age tells from a replica


def advance(store, seconds):
    """Makes the store's next write that much later than its earlier ones."""
    clock = store.engine.clock
    clock.now_us = lambda now_us=clock.now_us: now_us() + seconds * 10**6


async def test_snapshot_that_lacks_more_than_a_replica_would_is_not_repaired_by_any_process(server_url):
    job = Transaction([Write("job", None, StoredRecord("job", 1, "queue", 0, b""))])
    async with opened(server_url) as old, opened(server_url) as young:
        write = await live_row(old, "a/1")
        await write(b"old")
        with lost_writes(server_url):
            for _ in range(2):
                advance(old, 310)
                await write(b"new")
            await (await live_row(young, "a/2"))(b"new")
            await young.transact([job])
        for store in (old, young):
            assert await store.get_records(["job"]) == [None]
    assert await values(server_url) == {"a/1": b"old"}


async def test_young_process_does_not_repair_a_snapshot_from_long_before_its_start(server_url):
    async with opened(server_url) as old, opened(server_url) as young:
        await (await live_row(old, "a/1"))(b"old")
        with lost_writes(server_url):
            advance(young, 310)
            write = await claimed(young)
            await write(b"new")
        assert not await write(b"stale")
    assert await values(server_url) == {"a/1": b"old"}
