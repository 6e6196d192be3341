"""Managed servers: poolers, restricted users, eviction; and single rows that are locked, damaged or too long."""

from __future__ import annotations

import asyncio
import random
import re
import time
import uuid
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from urllib.parse import quote

import psycopg
import pytest
import redis

from tests.contract.transports import eventually
from tests.integration.state.stored import hosting, live_row, opened, values
from tests.support.databases import PostgresqlServer, RedisServer, running
from tests.support.ports import free_port
from tests.support.replication import PgBouncer, Sentinel, TcpRedis, sql
from zmqagents.errors import StateError, StoreError
from zmqagents.state import Change
from zmqagents.state.confirmed import ConfirmedRow
from zmqagents.state.engine import RejectedError
from zmqagents.state.records import StoredRecord, Transaction, Write

pytestmark = pytest.mark.integration


@pytest.fixture
def database(postgresql_server):
    """The name and URL of a new one."""
    name = f"db{uuid.uuid4().hex}"
    sql(postgresql_server._url, f"CREATE DATABASE {name}")
    return name, postgresql_server._url.replace("/postgres?", f"/{name}?")


async def refusal(url, error=StoreError):
    async with opened(url) as store:
        with pytest.raises(error) as raised:
            await store.start("shop")
    return str(raised.value)


async def test_calls_work_through_pgbouncer_with_all_tables_published(postgresql_server, database):
    async def count(key):
        async with hosting(pooler.url, instance_id=key) as add:
            return [await add(1, key) for _ in range(20)][-1]

    name, url = database
    sql(url, "CREATE PUBLICATION changes FOR ALL TABLES")
    with running(PgBouncer(postgresql_server, name)) as pooler:
        assert await asyncio.gather(*map(count, "abc")) == [20] * 3
        assert len(await values(pooler.url)) == 3


@pytest.mark.parametrize(("left_behind", "is_running"), [("", True), ("", False), ("other", True)])
async def test_search_path_that_another_client_leaves_in_pgbouncer_changes_nothing(
    postgresql_server, database, left_behind, is_running
):
    """pg_dump leaves an empty one."""

    def leave_behind():
        with psycopg.connect(pooler.url) as one, psycopg.connect(pooler.url) as other:  # both pooled connections
            for connection in (one, other):
                connection.execute("SELECT set_config('search_path', %s, false)", [left_behind])

    name, url = database
    sql(url, "CREATE SCHEMA other")
    async with hosting(f"{url}&options=-csearch_path%3Dother") as add:
        await add(100)
    with running(PgBouncer(postgresql_server, name)) as pooler:
        if not is_running:
            leave_behind()
        async with hosting(pooler.url) as add:
            assert await add(1) == 1
            leave_behind()
            assert (await add(1), await add(5, "new")) == (2, 5)
    assert len(await values(url)) == 2


@pytest.mark.parametrize(
    ("statement", "warnings"),
    [("SET search_path = billing", 1), ("SET search_path = ''", 0), ("SET search_path = shop", 0), ("SELECT 1", 0)],
)
async def test_start_on_a_search_path_that_another_client_has_left_gives_a_warning(
    postgresql_server, database, caplog, statement, warnings
):
    name, url = database
    sql(url, f"CREATE SCHEMA billing; CREATE SCHEMA shop; ALTER DATABASE {name} SET search_path = shop")
    with running(PgBouncer(postgresql_server, name)) as pooler:
        sql(pooler.url, statement)
        await values(pooler.url)
    assert len(caplog.messages) == caplog.text.count("uses the search_path 'billing' instead of 'shop'") == warnings


async def test_tables_in_a_later_schema_of_the_search_path_give_a_warning(database, caplog):
    _, url = database
    schema = '"Bob\'s{stage}"'
    sql(url, f"CREATE SCHEMA {schema}")
    staging = f"{url}&options={quote(f'-csearch_path={schema}')}"
    public = f"{url}&options=-csearch_path%3Dpublic"
    for one, total in ((public, 1), (f"{staging},public", 2), (staging, 1), (f"{staging},public", 2)):
        async with hosting(one) as add:
            assert await add(1) == total
    assert caplog.text.count("uses the tables in the schema public, although its search_path begins with") == 1


async def test_error_for_a_restricted_role_gives_the_sql_that_makes_it_work(database):
    name, admin = database
    url = admin.replace("postgres@", f"{name}@")
    for restriction in (
        f"CREATE ROLE {name} LOGIN; REVOKE CREATE ON SCHEMA public FROM PUBLIC",
        "DROP TABLE zmqagents.zmqagents_records, zmqagents.zmqagents_sessions",  # as in a store of release 0.1.0
        f"REVOKE UPDATE ON zmqagents.zmqagents_agents FROM {name}",
        f"REVOKE ALL ON zmqagents.zmqagents_data FROM {name}",
        f"REVOKE ALL ON SCHEMA zmqagents FROM {name}",
    ):
        sql(admin, restriction)
        sql(admin, (await refusal(url)).partition("run:\n")[2])
        async with hosting(url) as add:
            total = await add(1)
    assert total == 5


async def test_restricted_role_works_on_the_schema_of_release_0_3_0(database):
    name, admin = database
    url = admin.replace("postgres@", f"{name}@")
    sql(admin, f"CREATE ROLE {name} LOGIN; REVOKE CREATE ON SCHEMA public FROM PUBLIC")
    sql(admin, (await refusal(url)).partition("run:\n")[2])
    sql(admin, "DROP FUNCTION zmqagents.zmqagents_commit")
    async with hosting(url) as add:
        assert [await add(1) for _ in range(2)] == [1, 2]


async def test_statement_timeout_is_reported_as_one(postgresql_server):
    url = postgresql_server.fresh_url()
    await values(url)
    slow = "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(60); END'"
    sql(url, f"{slow}; CREATE TRIGGER slow BEFORE INSERT ON zmqagents_agents EXECUTE FUNCTION slow()")
    async with opened(url) as store:
        await store.open()
        await store.engine._run("SET statement_timeout = 20")
        store._timeout_s = 1
        with pytest.raises(StoreError, match="exceeded the server's statement_timeout") as raised:
            await store.claim(["a/1"])
    assert (raised.value.committed, raised.value.is_permanent) == (False, False)
    assert "locked" not in str(raised.value)


async def test_reads_work_with_a_libpq_that_has_no_pipelines(postgresql_server, monkeypatch):
    monkeypatch.setattr(psycopg.Pipeline, "is_supported", lambda: False)
    url = postgresql_server.fresh_url()
    async with opened(url) as store:
        await (await live_row(store, "a/1"))(b"state")
        [row], records = await asyncio.gather(store.rows("", "", 9), store.get_records(["missing"]))
    assert (row.value, records) == (b"state", [None])


async def test_replicas_option_is_refused_without_synchronous_replication(postgresql_server):
    assert "synchronous_standby_names = 'ANY 1 (*)'" in await refusal(postgresql_server.fresh_url() + "&replicas=1")


async def test_redis_user_needs_exactly_the_documented_permissions(redis_server):
    guide = (Path(__file__).parents[3] / "docs/reference/state-stores.md").read_text()
    rule = re.search(r"ACL SETUSER shop (.*?)```", guide, re.DOTALL)[1].replace("\\", "").replace("'", "").split()
    url = redis_server.fresh_url().replace("//", "//shop:PASSWORD@", 1)
    with redis.Redis.from_url(redis_server.url) as admin:
        admin.execute_command("ACL SETUSER", "shop", *rule)
        async with hosting(url) as add:
            assert [await add(1, message_id="one") for _ in range(2)] == [1, 1]
        admin.execute_command("ACL SETUSER", "shop", "-expireat")
    assert "EXPIREAT" in await refusal(url)


async def test_key_or_message_id_that_postgresql_cannot_index_fails_alone(postgresql_server):
    long = "".join(map(chr, random.Random(1).sample(range(0x4E00, 0x9FFF), 1_000)))
    async with hosting(postgresql_server.fresh_url()) as add:
        calls = [add(1, long), add(1, long[:860], message_id=long[-80:]), *(add(1, str(n)) for n in range(20))]
        key, message_id, *others = await asyncio.gather(*calls, return_exceptions=True)
    assert others == [1] * 20
    assert "use a shorter agent key" in str(key)
    assert (key.executed, message_id.executed, message_id.committed) == (False, True, False)


async def test_locked_row_delays_only_its_own_calls(postgresql_server):
    url = postgresql_server.fresh_url()
    async with hosting(url) as add:
        await asyncio.gather(*(add(1, key) for key in "abcd"))
        with psycopg.connect(url) as operator:
            operator.execute("SELECT FROM zmqagents_agents WHERE key = 'counter/a' FOR UPDATE")
            locked = asyncio.ensure_future(add(1))
            for total in (2, 3):
                assert await asyncio.gather(*(add(1, key) for key in "bcd")) == [total] * 3
            assert not locked.done()
        assert await locked == 2


async def test_writes_of_a_locked_row_stay_in_order(postgresql_server):
    url = postgresql_server.fresh_url()
    async with opened(url) as store:
        write, other = await live_row(store, "a/1"), await live_row(store, "a/2")
        with psycopg.connect(url) as operator:
            operator.execute("SELECT FROM zmqagents_agents WHERE key = 'a/1' FOR UPDATE")
            first = asyncio.ensure_future(write(b"first"))
            await other(b"x")
            await other(b"y")
        await asyncio.gather(first, write(b"second"))
    assert await values(url) == {"a/1": b"second", "a/2": b"y"}


async def test_damaged_redis_row_fails_alone(redis_server):
    async with hosting(redis_server.fresh_url()) as add:
        await asyncio.gather(*(add(1, key) for key in "abc"))
        with redis.Redis.from_url(redis_server.url) as client:
            client.set("{zmqagents}:agent:counter/b", "no hash")
        a, b, c = await asyncio.gather(*(add(1, key) for key in "abc"), return_exceptions=True)
    assert (a, type(b), b.committed, c) == (2, StateError, False, 2)
    assert len(await values(redis_server.url)) == 3


def put(key, due_ms, body):
    return Write(key, None, StoredRecord(key, 1, "queue", due_ms, b"header", body))


def committing(value, *writes):
    return lambda engine, row: engine.transact([Transaction(writes, [Change(*row[:2], value, {"call": b"outcome"})])])


def reinstating(engine, row):
    return engine._send_reinstate(engine._ordinal(), [ConfirmedRow("a/2", row.version, None, 0, 0, is_claim_lost=True)])


RECORD_KEYS = "records records:heads records:bodies records:queues"
REDIS_WRITES = {  # each with the keys that it needs, apart from those of its session
    "insert": (committing(b"state", put("new", 1, b"body")), RECORD_KEYS),
    "postpone": (committing(b"state", put("old", 2, None)), "records:heads records:queues"),
    "delete": (committing(b"", Write("old", None, None)), f"agents {RECORD_KEYS}"),
    "claim": (lambda engine, _: engine.claim(["a/2"]), "agents"),
    "reinstate": (reinstating, "agents"),
    "forget": (lambda engine, row: engine.forget([row.key]), f"agents {RECORD_KEYS}"),
    "end_session": (lambda engine, _: engine.end_session(), ""),
}


@pytest.mark.parametrize(
    ("write", "name"),
    [
        pytest.param(write, name, id=f"{label}-{name}")
        for label, (write, names) in REDIS_WRITES.items()
        for name in ("sessions", "sessions:used", *names.split())
    ],
)
async def test_redis_changes_nothing_when_a_key_has_the_wrong_type(redis_server, write, name):
    async with opened(redis_server.fresh_url()) as store:
        [row] = await store.claim(["a/1"])
        await store.transact([Transaction([put("old", 1, b"body")])])
        with redis.Redis.from_url(redis_server.url) as client:
            client.set(f"{{zmqagents}}:{name}", "a string")
            changes = client.info()["rdb_changes_since_last_save"]
            with pytest.raises(RejectedError):
                await write(store.engine, row)
            assert client.info()["rdb_changes_since_last_save"] == changes


async def test_query_plans_from_small_tables_do_not_scan_them_after_growth(postgresql_server):
    async def pages_read():
        pages = "SELECT sum(pg_stat_get_xact_blocks_fetched(oid))::int FROM pg_class WHERE relname ~ '^zmqagents'"
        await store.engine._run("BEGIN")
        [(before,)] = await store.engine._run(pages)
        await store.commit([Change(row.key, row.version, b"state") for row in rows])
        await store.transact([Transaction([Write("missing", None, None)])])
        await store.queued_records("q", (5, "5"), 3)
        await store.list_records("5", "", 3)
        await store.rows("5", "", 3)
        await store.queue_sizes(["none"], 5)
        [(after,)] = await store.engine._run(pages)
        await store.engine._run("COMMIT")
        return after - before

    url, keys = postgresql_server.fresh_url(), "FROM generate_series(1, 20000) n, CAST(n::text AS bytea) AS key"
    async with opened(url) as store:
        rows = await store.claim(["a/1", "a/2"])
        sql(url, "VACUUM ANALYZE zmqagents_agents, zmqagents_records")
        assert await pages_read() > 0
        sql(url, f"INSERT INTO zmqagents_agents SELECT key, 1 {keys}")
        sql(url, f"INSERT INTO zmqagents_records SELECT key, '', key, 1, 'q', 5, '', '' {keys}")
        assert await pages_read() < 70


@pytest.mark.parametrize("skew_s", [-90_000, 90_000])
async def test_skewed_host_follows_store_clock_and_purges_no_outcome(engine_url, skew_s, monkeypatch):
    async def commit(store, key):
        [row] = await store.claim([key])
        assert await store.commit([Change(key, row.version, b"state", {"id": b"response"})]) == [True]
        return row.version

    async with opened(engine_url) as store:
        earliest_us = await commit(store, "a/1")
        real_ns = time.time_ns
        monkeypatch.setattr(time, "time_ns", lambda: real_ns() + skew_s * 10**9)
        monkeypatch.setattr(time, "time", lambda: time.time_ns() / 1e9)
        async with opened(engine_url) as skewed:
            times_us = [await commit(skewed, "a/2"), skewed.now_us(), store.now_us()]
        await commit(store, "a/3")
        assert await store.outcomes([("a/1", "id"), ("a/2", "id")]) == [b"response"] * 2
    assert times_us == pytest.approx([earliest_us] * 3, abs=3_600 * 10**6)


async def test_started_store_measures_clock_again_after_pause(engine_url, monkeypatch):
    monkeypatch.setattr("zmqagents.state.group_commit.WATCH_S", 0.01)
    async with opened(engine_url) as store:
        await store.start("shop")
        before_us, clock = store.now_us(), store.engine.clock
        clock.uptime_us = lambda uptime_us=clock.uptime_us: uptime_us() - 3_600 * 10**6
        await eventually(lambda: store.now_us() >= before_us, "a measurement")


@pytest.mark.parametrize("engine", ["sqlite", "postgresql"])
async def test_commit_overtakes_count_of_long_queue(engine, tmp_path, postgresql_server, monkeypatch):
    monkeypatch.setattr("zmqagents.state.engine.COUNT_PAGE", 10)
    async with opened(f"sqlite://{tmp_path}/shop.db" if engine == "sqlite" else postgresql_server.fresh_url()) as store:
        records = [StoredRecord(str(number), 1, "q", 0, b"") for number in range(100)]
        await store.transact([Transaction([Write(record.key, None, record) for record in records])])
        counting = asyncio.ensure_future(store.queue_sizes(["q"], 0))
        await asyncio.sleep(0)
        await store.claim(["a/1"])
        assert not counting.done()
        assert await counting == [(100, 0)]


class BusyExecutor(ThreadPoolExecutor):
    def submit(self, *_, **__):
        return Future()


async def test_redis_connects_by_name_while_default_executor_is_busy():
    asyncio.get_running_loop().set_default_executor(BusyExecutor())
    with running(TcpRedis()) as server, running(Sentinel(server)) as sentinel:
        assert await values(f"redis://localhost:{server.port}") == {}
        assert await values(f"redis+sentinel://localhost:{sentinel.port}/shop") == {}


async def test_postgresql_connects_by_name_while_default_executor_is_busy():
    asyncio.get_running_loop().set_default_executor(BusyExecutor())
    server, port = PostgresqlServer(), free_port()
    command = [*server.command(), "-h", "127.0.0.1", "-p", str(port)]
    server.command, server._url = lambda: command, f"{server._url}&port={port}"
    with running(server):
        assert await values(f"postgresql://postgres@localhost:{port}/postgres") == {}
        assert await values(f"postgresql://postgres@/postgres?host={server.folder}/none,localhost&port={port}") == {}


async def test_redis_password_is_read_from_its_file_for_each_connection(tmp_path):
    file = tmp_path / "password"
    with running(RedisServer()) as server, redis.Redis.from_url(server.url) as admin:
        async with opened(f"{server.url}?username=shop&password_file={file}") as store:
            with pytest.raises(StoreError, match="No such file"):
                await store.open()
            for password in ("first", "s3cond/@"):
                admin.execute_command("ACL SETUSER", "shop", "reset", "on", f">{password}", "~*", "+@all")
                file.write_text(f"{password}\n")
                admin.client_kill_filter(user="shop")
                assert len(await store.claim(["a/1"])) == 1
