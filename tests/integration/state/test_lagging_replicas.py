"""A failover that loses nothing changes nothing, although the store's address leads to a lagging replica meanwhile."""

from __future__ import annotations

import pytest

from tests.integration.state.stored import opened
from tests.support.clusters import eventually
from tests.support.databases import PostgresqlServer, running
from tests.support.mistakes import messages_named
from tests.support.replication import PgBouncer, Standby, TcpRedis, sql
from zmqagents.errors import StoreError
from zmqagents.state import Change
from zmqagents.state.records import ABSENT, StoredRecord, Transaction, Write

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def _fail_at_once(monkeypatch):
    monkeypatch.setattr("zmqagents.state.server.RECONNECT_S", 0.0)


class Address:
    """A link to the folder of a server's socket, in place of a DNS name."""

    def __init__(self, server):
        self.folder = server.folder / "address"
        self.move_to(server)

    def move_to(self, server):
        self.folder.unlink(missing_ok=True)
        self.folder.symlink_to(server.folder)


async def deposit(store, row):
    """A call and a job. A replay on a server that has both would repeat the call, and refuse the job."""
    job = Write("job", ABSENT, StoredRecord("job", 1, "done", 0, b""))
    assert await store.commit([Change(row.key, row.version, b"1", {"call": b"response"})]) == [True]
    assert await store.transact([Transaction([job], [Change(row.key, row.version, b"101")])]) == [True]


async def assert_read_only(request):
    with pytest.raises(StoreError, match="read-only") as raised:
        await request
    assert raised.value.committed is False


async def assert_unchanged(store, caplog):
    assert [row.value for row in await store.rows("account/", "", 9)] == [b"101"]
    # A promotion that takes over a second counts as an outage.
    assert caplog.messages == messages_named(caplog, "store-recovered")


async def pause_replay(primary, standby):
    """The standby still receives every commit."""
    await caught_up(primary, standby, "replay")
    sql(standby._url, "SELECT pg_wal_replay_pause()")


async def caught_up(primary, standby, stage):
    [(position,)] = sql(primary._url, "SELECT pg_current_wal_flush_lsn()::text")
    await eventually(lambda: sql(standby._url, f"SELECT pg_last_wal_{stage}_lsn() >= '{position}'") == [(True,)])


async def test_lagging_standby_reports_no_loss_to_any_request_behind_a_pooler(caplog):
    def route_to(server):
        """The store's connection stays open, so no read precedes its next request."""
        address.move_to(server)
        sql(pooler.url.replace("/postgres?", "/pgbouncer?"), "RECONNECT")
        sql(pooler.url.replace("/postgres?", "/pgbouncer?"), "WAIT_CLOSE")

    with running(PostgresqlServer()) as primary, running(Standby(primary)) as standby:
        address = Address(primary)
        with running(PgBouncer(address, "postgres")) as pooler:
            async with opened(pooler.url) as store:
                [row] = await store.claim(["account/1"])
                await pause_replay(primary, standby)
                await deposit(store, row)
                for request, items in (
                    (store.get_records, ["job"]),
                    (store.claim, ["other/1"]),
                    (store.forget, ["other/1"]),
                    (store.commit, [Change(row.key, row.version, None)]),
                    (store.commit, [Change(row.key, row.version, b"102")]),
                ):
                    route_to(primary)
                    await assert_unchanged(store, caplog)
                    route_to(standby)
                    await assert_read_only(request(items))
                await caught_up(primary, standby, "receive")
                sql(standby._url, "SELECT pg_promote()")
                await assert_unchanged(store, caplog)


@pytest.mark.soak
async def test_standby_that_has_yet_to_create_the_tables_reports_no_loss(caplog):
    with running(PostgresqlServer()) as primary, running(Standby(primary)) as standby:
        address = Address(primary)
        await pause_replay(primary, standby)
        async with opened(f"postgresql://postgres@/postgres?host={address.folder}") as store:
            await deposit(store, *await store.claim(["account/1"]))
            await caught_up(primary, standby, "receive")
            address.move_to(standby)
            await store.engine.close()
            await assert_read_only(store.get_records(["job"]))
            sql(standby._url, "SELECT pg_promote()")
            await assert_unchanged(store, caplog)


async def test_read_only_primary_still_serves_reads(postgresql_server, caplog):
    async with opened(postgresql_server.fresh_url()) as store:
        await deposit(store, *await store.claim(["account/1"]))
        await store.engine._run("SET default_transaction_read_only = on")
        await assert_unchanged(store, caplog)
        assert not store.engine._reconnections


@pytest.mark.parametrize("replica_is", ["lagging", "empty", "writable"])
async def test_redis_replica_that_is_behind_causes_no_repair(replica_is, caplog):
    async def replicate():
        replica.ask("CONFIG SET", "masterauth", "")
        replica.ask("REPLICAOF", "NO", "ONE")
        replica.ask("REPLICAOF", "127.0.0.1", primary.port)
        await eventually(replica.is_replicating)

    with running(TcpRedis()) as primary, running(TcpRedis()) as replica:
        address = Address(primary)
        async with opened(f"unix://{address.folder}/socket") as store:
            [row] = await store.claim(["account/1"])
            caplog.clear()  # of the warning that these servers don't persist
            if replica_is != "empty":
                await replicate()
            replica.ask("REPLICAOF", "NO", "ONE")
            if replica_is != "writable":  # as a former primary is after its restart
                replica.ask("CONFIG SET", "masterauth", "refused")
                replica.ask("REPLICAOF", "127.0.0.1", primary.port)
            await deposit(store, row)

            address.move_to(replica)
            await store.engine.close()
            if replica_is == "writable":
                await store.engine.open()
                address.move_to(primary)
            with pytest.raises(StoreError, match="different data" if replica_is == "writable" else "read-only"):
                await store.get_records(["job"])

            await replicate()
            replica.ask("REPLICAOF", "NO", "ONE")
            address.move_to(replica)
            await assert_unchanged(store, caplog)
