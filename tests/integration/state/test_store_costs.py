"""How many round trips and statements a store needs."""

from __future__ import annotations

import asyncio
import random
from contextlib import AsyncExitStack

import pytest
import redis

from tests.integration.state.stored import hosting, live_row, opened
from tests.support.clusters import eventually
from tests.support.replication import sql
from zmqagents.runtime.durable.hosts.heartbeats import BEAT_S
from zmqagents.state import ABSENT, Change, StoredRecord, Transaction, Write
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.postgresql_client import Client
from zmqagents.state.postgresql_schema import TABLES
from zmqagents.state.redis import RedisStore
from zmqagents.state.sqlite_thread import SqliteThread

pytestmark = pytest.mark.integration


@pytest.fixture
def round_trips(monkeypatch):
    """Gets an entry for each request to a server, or to SQLite's thread."""

    def counted(method):
        return lambda *arguments, **options: trips.append(1) or method(*arguments, **options)

    trips = []
    for owner, name in (Client, "_request"), (RedisStore, "_evaluate"), (SqliteThread, "run"):
        monkeypatch.setattr(owner, name, counted(getattr(owner, name)))
    return trips


def put(key, expected=None, version=1, due_ms=5):
    return Write(key, expected, StoredRecord(key, version, f"queue-{key[0]}", due_ms, b"header", b"body"))


def keys(records):
    return [record and record.key for record in records]


async def test_unlike_reads_that_wait_together_share_a_round_trip(engine_url, round_trips):
    async with opened(engine_url) as store:
        [row] = await store.claim(["a/1"])
        writes = [put(f"{group}/{number}") for group in "abc" for number in range(3)]
        await store.transact([Transaction(writes, [Change("a/1", row.version, b"state", {"id": b"response"})])])
        round_trips.clear()
        *records, outcomes, sizes, more_sizes = await asyncio.gather(
            store.list_records("a/", "", 2),
            store.queued_records("queue-c", (5, "c/0"), 9),
            store.list_records("none/", "", 9),
            store.get_records(["b/1", "missing"]),
            store.list_records("b/", "b/0", 9),
            store.get_records(["b/1"]),
            store.queued_records("queue-a", (-1, ""), 1),
            store.outcomes([("a/1", "other"), ("a/1", "id")]),
            store.queue_sizes(["queue-a", "none"], 5),
            store.queue_sizes(["queue-b"], 4),
        )
        assert len(round_trips) == 1
    expected = [["a/0", "a/1"], ["c/1", "c/2"], [], ["b/1", None], ["b/1", "b/2"], ["b/1"], ["a/0"]]
    assert list(map(keys, records)) == expected
    assert (outcomes, sizes, more_sizes) == ([None, b"response"], [(3, 5), (0, None)], [(0, None)])


async def test_large_states_share_the_round_trips_for_their_chunks(engine_url, round_trips):
    states = {f"a/{number}": random.Random(number).randbytes(40_000) for number in range(10)}
    async with opened(engine_url) as store:
        writes = [await live_row(store, key) for key in states]
        round_trips.clear()
        await asyncio.gather(*(write(state) for write, state in zip(writes, states.values(), strict=True)))
        assert len(round_trips) == 2  # a look for chunks that were left behind, and the commit
        claimed = await asyncio.gather(*(store.claim([key]) for key in states))
        assert len(round_trips) == 4
        listed = await asyncio.gather(*(store.rows(key, "", 1) for key in states))
        assert len(round_trips) == (7 if engine_url.startswith("unix") else 6)  # Redis lists the keys first
    for rows in (claimed, listed):
        assert {row.key: row.value for [row] in rows} == states


async def prepared_jobs(store, count):
    """Transactions as jobs make them: each changes its header and its agent's state, and adds a record."""
    rows = await store.claim([f"a/{count}-{number}" for number in range(count)])
    await store.transact([Transaction([put(f"job/{row.key}")]) for row in rows])
    return [
        Transaction([put(f"job/{key}", 1, 2, 6), put(f"step/{key}", ABSENT)], [Change(key, version, b"state")])
        for key, version, _ in rows
    ]


@pytest.mark.parametrize("count", [1, 64])
async def test_postgresql_runs_one_statement_for_each_kind_of_write(postgresql_server, round_trips, count):
    url = postgresql_server.fresh_url()
    async with opened(url) as store:
        jobs = await prepared_jobs(store, count)
        # A sequence also counts the statements that were rolled back.
        counting = "LANGUAGE plpgsql AS $$ BEGIN PERFORM nextval('statements'); RETURN NULL; END $$"
        sql(url, f"CREATE SEQUENCE statements; CREATE FUNCTION counted() RETURNS trigger {counting}")
        for table in TABLES:
            sql(url, f"CREATE TRIGGER counted BEFORE INSERT OR UPDATE OR DELETE ON {table} EXECUTE FUNCTION counted()")
        round_trips.clear()
        assert await store.transact(jobs) == [True] * count
        assert (len(round_trips), sql(url, "SELECT last_value FROM statements")) == (1, [(4,)])  # with the session


async def test_postgresql_loops_over_no_batch_whose_conditions_hold(postgresql_server):
    url = postgresql_server.fresh_url()
    async with opened(url) as store:
        rows = await store.claim(["a/written", "a/deleted", "a/checked"])
        await store.transact([Transaction([put(key) for key in "abcd"])])
        sql(url, "DROP FUNCTION zmqagents_transact")
        puts = [put("a", 1), put("b"), put("new", ABSENT), put("newer")]
        deletions = [Write("c", 1, None), Write("d", None, None), Write("x", None, None), Write("y", ABSENT, None)]
        values = [b"state", b"", None]
        changes = [Change(*row[:2], value, {"id": b"response"}) for row, value in zip(rows, values, strict=True)]
        assert await store.transact([Transaction(puts + deletions, changes)]) == [True]


async def test_sqlite_runs_as_many_statements_for_a_batch_as_for_one_transaction(tmp_path):
    async def statements(count):
        jobs, executed = await prepared_jobs(store, count), []
        await store.engine._in_thread(lambda: store.engine._file._db.set_trace_callback(executed.append))
        assert await store.transact(jobs) == [True] * count
        return len(executed)

    async with opened(f"sqlite://{tmp_path}/shop.db") as store:
        assert [await statements(1), await statements(32)] == [8, 8]


async def test_redis_runs_as_many_commands_for_the_records_of_a_batch_as_for_one(redis_server):
    async def commands(count):
        jobs = [Transaction(writes) for writes, _ in await prepared_jobs(store, count)]
        before = client.info("stats")["total_commands_processed"]
        assert await store.transact(jobs) == [True] * count
        return client.info("stats")["total_commands_processed"] - before - 1  # the first INFO

    async with opened(redis_server.fresh_url()) as store:
        with redis.Redis.from_url(redis_server.url) as client:
            assert [await commands(1), await commands(64)] == [15, 15]


async def test_transaction_with_more_records_than_one_command_takes(engine_url):
    names = [f"job/{number:05}" for number in range(4_500)]
    async with opened(engine_url) as store:
        for expected, version in (ABSENT, 1), (1, 2):
            writes = [put(key, expected, version, version) for key in names]
            assert await store.transact([Transaction(writes)]) == [True]
        assert keys(await store.queued_records("queue-j", (-1, ""), 9_000)) == names
        assert await store.transact([Transaction([Write(key, 2, None) for key in names])]) == [True]
        assert await store.list_records("", "", 9) == await store.queued_records("queue-j", (-1, ""), 9) == []


async def test_idle_process_makes_at_most_one_request_a_second(tmp_path, redis_server, postgresql_server, monkeypatch):
    """Heartbeats are its clock, so a slow machine changes no count. The stores share the wait."""
    beats = 5

    async def counted(store, batch):
        items = [item for request in batch for item in request.items]
        is_beat = isinstance(items[0], Transaction) and "heartbeat/" in repr(items)
        requests.setdefault(store, []).append(is_beat)
        await serve(store, batch)

    def between_beats(kinds):
        positions = [position for position, is_beat in enumerate(kinds) if is_beat]
        return positions[beats] - positions[0] if len(positions) > beats else None

    requests, serve = {}, GroupCommit._serve
    async with AsyncExitStack() as stack:
        for url in (f"sqlite://{tmp_path}/shop.db", redis_server.fresh_url(), postgresql_server.fresh_url()):
            add = await stack.enter_async_context(hosting(url))
            await add(1)
        monkeypatch.setattr(GroupCommit, "_serve", counted)
        await eventually(lambda: len(requests) == 3 and all(map(between_beats, requests.values())), 60)
    assert max(map(between_beats, requests.values())) <= beats * BEAT_S + 1  # one may fall on either side of the end
