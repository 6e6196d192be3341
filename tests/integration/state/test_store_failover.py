"""Connections that break, and replicas that take over without the latest writes."""

from __future__ import annotations

import asyncio
import random
import signal
import time
from contextlib import suppress

import pytest
import redis

from tests.integration.state.stored import hosting, live_row, opened, values
from tests.support.clusters import eventually, within
from tests.support.databases import PostgresqlServer, running
from tests.support.replication import ClusterNode, Proxy, Sentinel, Standby, TcpRedis, lost_writes, sql
from zmqagents.errors import StateError, StoreError
from zmqagents.state import journal, redis_sentinel
from zmqagents.state.records import ABSENT, StoredRecord, Transaction, Write

pytestmark = pytest.mark.integration

TEN = {"counter/a": b'{"total":10}'}


@pytest.fixture(params=["redis", "postgresql"])
def server(request):
    return request.getfixturevalue(f"{request.param}_server")


@pytest.fixture
def url(server):
    return server.fresh_url()


def insert(key):
    return Transaction([Write(key, ABSENT, StoredRecord(key, 1, "queue", 0, b"", b"job"))])


async def add_five_once_available(add):
    async def retry():
        while True:
            try:
                return await add(5, message_id="retried")
            except StateError:
                await asyncio.sleep(0.1)

    return await within(retry())


@pytest.mark.parametrize("lost", ["request", "response"])
async def test_write_has_its_true_result_when_the_connection_breaks(server, url, lost):
    proxy = Proxy(server)
    async with proxy.serving(url) as proxied, opened(proxied) as store:
        await store.transact([insert("taken")])
        proxy.lose_next(lost)
        assert await store.transact([insert("new"), insert("taken")]) == [True, False]
        assert len(await store.list_records("", "", 9)) == 2


async def test_commit_is_unknown_only_if_the_server_may_have_got_it(server, url, monkeypatch):
    monkeypatch.setattr("zmqagents.state.server.RECONNECT_S", 0.0)
    monkeypatch.setattr("zmqagents.state.group_commit.WATCH_S", 3_600)
    monkeypatch.setattr("zmqagents.runtime.activations.state_manager.FRESH_S", 3_600)
    proxy = Proxy(server)
    async with proxy.serving(url) as proxied, hosting(proxied) as add:
        await asyncio.gather(add(5, "a"), add(5, "b"))
        proxy.stays_down = True
        proxy.lose_next("response", after=b"counter/a")
        for key, expected in {"a": (True, None), "b": (True, False), "c": (False, False)}.items():
            with pytest.raises(StateError) as raised:
                await add(5, key)
            assert (raised.value.executed, raised.value.committed) == expected
    assert await values(url) == {**TEN, "counter/b": b'{"total":5}'}


async def test_blocked_event_loop_fails_no_write(url, monkeypatch):
    async with opened(url) as store:
        await store.open()
        monkeypatch.setattr("zmqagents.state.server.SILENCE_S", 0.01)
        for turns in range(6):
            result = store.submit([insert(str(turns))])
            for _ in range(turns):
                await asyncio.sleep(0)
            time.sleep(0.02)  # noqa: ASYNC251 - as a handler with a synchronous client does
            assert await result == [True]


@pytest.mark.soak
async def test_starved_event_loop_can_reconnect(url, monkeypatch):
    monkeypatch.setattr("zmqagents.state.server.RECONNECT_S", 0.0)
    monkeypatch.setattr("zmqagents.state.redis._SINGLE_SERVER_CONNECT_S", 2)
    monkeypatch.setattr("zmqagents.state.postgresql._RECONNECT_TIMEOUT_S", 2)  # libpq's minimum
    async with opened(url) as store:
        await store.open()
        await store.engine.close()
        result = store.submit([insert("new")])
        for _ in range(8):
            time.sleep(1.1)  # noqa: ASYNC251 - as handlers with a synchronous client do
            await asyncio.sleep(0)
        assert await result == [True]


async def test_idle_agents_rewrite_rows_that_were_rolled_back_or_lost(url, caplog):
    async with hosting(url) as add:
        await add(5)
        with lost_writes(url):
            await add(5, message_id="payment")
            await add(1, "new")
        await eventually(lambda: "has lost committed writes" in caplog.text)
        assert await add(5, message_id="payment") == 10
        assert await values(url) == {**TEN, "counter/new": b'{"total":1}'}


async def test_rows_that_were_forgotten_or_replaced_are_not_rewritten(url):
    async with opened(url) as store, opened(url) as operator:
        writes = [await live_row(store, key) for key in ("a/forgotten", "a/replaced", "a/ours")]
        with lost_writes(url):
            writes += [await live_row(store, key) for key in ("b/forgotten", "b/replaced")]
            await asyncio.gather(*(write(b"ours") for write in writes), store.transact([insert("job")]))
        await operator.forget(["a/forgotten", "b/forgotten"])
        for key in ("a/replaced", "b/replaced"):
            await (await live_row(operator, key))(b"theirs")
        assert await store.transact([insert("job")]) == [False]
    assert await values(url) == {"a/ours": b"ours", "a/replaced": b"theirs", "b/replaced": b"theirs"}


@pytest.mark.parametrize("journal_bytes", [0, 1 << 20])
async def test_state_in_chunks_survives_repeated_failovers(url, journal_bytes, monkeypatch):
    monkeypatch.setattr("zmqagents.state.journal.MAX_BYTES", journal_bytes)
    state = random.Random(1).randbytes(500_000)
    async with opened(url) as store:
        write = await live_row(store, "a/1")
        await write(state[:200_000])
        for size in (300_000, 400_000):
            with lost_writes(url):
                await write(state[:size])
            await write(state[: size + 1])
            assert await values(url) == {"a/1": state[: size + 1]}


async def test_row_that_redis_has_evicted_is_rewritten(redis_server):
    async with hosting(redis_server.fresh_url()) as add:
        await add(5)
        with redis.Redis.from_url(redis_server.url) as client:
            client.delete("{zmqagents}:agent:counter/a")
        assert await values(redis_server.url) == {"counter/a": None}
        assert await add(5) == 10
    assert await values(redis_server.url) == TEN


async def test_redis_replica_is_refused_as_a_store_and_awaited_on_request(monkeypatch):
    with running(TcpRedis()) as primary, running(TcpRedis("--replicaof", "127.0.0.1", str(primary.port))) as replica:
        await eventually(replica.is_replicating)
        async with opened(f"{primary.url}?replicas=1") as store, opened(replica.url) as read_only:
            write = await live_row(store, "a/1")
            await write(b"replicated")
            assert await values(replica.url) == {"a/1": b"replicated"}
            with pytest.raises(StoreError, match="read-only replica"):
                await read_only.start("shop")
            replica.kill()
            monkeypatch.setattr("zmqagents.state.server.RECONNECT_S", 0.0)
            monkeypatch.setattr("zmqagents.state.redis._REPLICAS_MS", 1)
            with pytest.raises(StoreError, match="only 0 of 1 replicas") as raised:
                await write(b"alone")
            assert raised.value.committed is None


FAILURES = ["kill", pytest.param("suspend", marks=pytest.mark.soak)]


async def form_cluster(primary, replica):
    primary.ask("CLUSTER ADDSLOTSRANGE", 0, 16_383)
    replica.ask("CLUSTER MEET", "127.0.0.1", primary.port, primary.bus_port)
    await eventually(lambda: all(one.ask("CLUSTER INFO")["cluster_state"] == "ok" for one in (primary, replica)))
    replica.ask("CLUSTER REPLICATE", primary.ask("CLUSTER MYID"))
    await eventually(replica.is_replicating)


def fail(server, how):
    if how == "kill":
        server.kill()
    for process in server.processes():
        process.suspend()


@pytest.mark.parametrize("how", FAILURES)
async def test_calls_follow_the_primary_that_sentinel_promotes(how):
    with running(TcpRedis()) as primary, running(TcpRedis("--replicaof", "127.0.0.1", str(primary.port))) as replica:
        await eventually(replica.is_replicating)
        with running(Sentinel(primary)) as sentinel:
            await eventually(lambda: sentinel.ask("INFO")["master0"]["slaves"] == 1)
            async with hosting(f"redis+sentinel://127.0.0.1:{sentinel.port}/shop/2") as add:
                await add(5)
                await eventually(lambda: "db2" in replica.ask("INFO"))
                fail(primary, how)
                assert await add_five_once_available(add) == 10
        assert await values(f"{replica.url}/2") == TEN


@pytest.mark.parametrize("how", FAILURES)
async def test_calls_follow_a_cluster_whose_named_node_fails(how):
    with running(ClusterNode()) as primary, running(ClusterNode()) as replica:
        await form_cluster(primary, replica)
        async with hosting(primary.url) as add:
            await add(5)
            await eventually(lambda: replica.ask("DBSIZE"))
            fail(primary, how)
            replica.ask("CLUSTER FAILOVER", "TAKEOVER")
            assert await add(5) == 10
        assert await values(f"redis+cluster://127.0.0.1:{primary.port},127.0.0.1:{replica.port}") == TEN


@pytest.mark.parametrize("how", FAILURES)
async def test_calls_follow_a_lagging_standby_that_was_promoted(how):
    with running(PostgresqlServer()) as primary:
        await values(primary._url)
        with running(Standby(primary)) as standby:
            async with opened(standby._url) as store:
                with pytest.raises(StoreError, match="read-only"):
                    await store.start("shop")
            async with hosting(f"{primary._url},{standby.folder}") as add:
                await add(5)
                sql(standby._url, "SELECT pg_promote()")
                await add(4)
                fail(primary, how)
                assert await add(1) == 10
            assert await values(standby._url) == TEN


async def written_during(failover, url, monkeypatch):
    """The keys of the records that were written during a planned failover, and just after it."""
    monkeypatch.setattr(
        journal, "MAX_BYTES", 1 << 20
    )  # a hundred of these records, so that a repair hides no long loss
    written = []
    async with opened(url) as store:
        await store.start("shop")

        async def write(is_enough):
            while not is_enough():
                record = StoredRecord(f"job/{len(written)}", 1, "jobs", 0, bytes(10_000))
                assert await store.transact([Transaction([Write(record.key, None, record)])]) == [True]
                written.append(record.key)
                await asyncio.sleep(0.005)

        switching = asyncio.ensure_future(failover())
        await write(switching.done)
        await switching
        count = len(written)
        await write(lambda: len(written) > count + 200)
    return written


async def missing(keys, url):
    async with opened(url) as store:
        return [key for key, record in zip(keys, await store.get_records(keys), strict=True) if record is None]


async def test_planned_failover_of_sentinel_loses_nothing(monkeypatch):
    def is_ordered():
        with suppress(redis.ResponseError):  # it has yet to inspect the replica
            return leader.ask("SENTINEL", "FAILOVER", "shop")
        return False

    def is_promoted():
        with suppress(redis.ConnectionError):  # Sentinel disconnects the replica's clients as it promotes it
            return replica.ask("INFO")["role"] == "master"
        return False

    async def failover():
        await eventually(is_ordered)
        await eventually(is_promoted)

    with running(TcpRedis()) as primary, running(TcpRedis("--replicaof", "127.0.0.1", str(primary.port))) as replica:
        await eventually(replica.is_replicating)
        await values(primary.url)
        await eventually(lambda: replica.ask("DBSIZE"))  # a new replica gets no writes for up to a second
        with running(Sentinel(primary)) as other, running(Sentinel(primary)) as leader:
            url = f"redis+sentinel://127.0.0.1:{other.port},127.0.0.1:{leader.port}/shop"
            written = await written_during(failover, url, monkeypatch)
        assert await missing(written, replica.url) == []


async def test_primary_that_loses_a_replica_goes_on_without_its_sentinels():
    with running(TcpRedis()) as primary, running(TcpRedis("--replicaof", "127.0.0.1", str(primary.port))) as replica:
        await eventually(replica.is_replicating)
        with running(Sentinel(primary)) as sentinel:
            async with hosting(f"redis+sentinel://127.0.0.1:{sentinel.port}/shop") as add:
                sentinel.kill()
                replica.ask("REPLICAOF", "NO", "ONE")
                await eventually(lambda: primary.ask("INFO")["connected_slaves"] == 0)
                await asyncio.sleep(2 * redis_sentinel.CHECK_S)
                assert await add(1) == 1


async def test_planned_failover_of_a_cluster_loses_nothing(monkeypatch):
    async def failover():
        replica.ask("CLUSTER FAILOVER")
        await eventually(lambda: replica.ask("INFO")["role"] == "master")

    with running(ClusterNode()) as primary, running(ClusterNode()) as replica:
        await form_cluster(primary, replica)
        await eventually(lambda: "slave" in str(primary.ask("CLUSTER NODES")))
        assert await missing(await written_during(failover, primary.url, monkeypatch), replica.url) == []


async def test_switchover_of_postgresql_loses_nothing(monkeypatch):
    async def switchover():
        primary.processes()[0].send_signal(signal.SIGINT)  # a fast shutdown, which sends the standby all that it has
        await eventually(lambda: not (primary.folder / "data/postmaster.pid").exists())
        await asyncio.to_thread(sql, standby._url, "SELECT pg_promote()")

    with running(PostgresqlServer()) as primary:
        await values(primary._url)
        with running(Standby(primary)) as standby:
            await eventually(lambda: sql(primary._url, "SELECT state FROM pg_stat_replication") == [("streaming",)])
            written = await written_during(switchover, f"{primary._url},{standby.folder}", monkeypatch)
            assert await missing(written, standby._url) == []


@pytest.mark.soak
async def test_commit_is_not_confirmed_without_the_synchronous_standby():
    with running(PostgresqlServer()) as primary, running(Standby(primary)) as standby:
        sql(primary._url, "ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 (*)'")
        sql(primary._url, "SELECT pg_reload_conf()")
        await eventually(lambda: sql(primary._url, "SELECT sync_state FROM pg_stat_replication") == [("quorum",)])
        async with opened(f"{primary._url}&replicas=1") as store:
            await store.start("shop")
            write = await live_row(store, "a/1")
            async with standby.down():
                with pytest.raises(StoreError, match="still waiting") as raised:
                    await write(b"alone")
            assert raised.value.committed is None
