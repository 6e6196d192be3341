"""A store connects only to the addresses that its name has now. The name server is a fake."""

import socket
import sys
import threading
from contextlib import ExitStack, nullcontext

import pytest
import redis

from tests.integration.state.stored import hosting, opened, values
from tests.integration.state.test_store_failover import insert
from tests.support.clusters import eventually, within
from tests.support.databases import PostgresqlServer, RedisServer, running
from tests.support.ports import free_port
from tests.support.replication import ClusterNode, Sentinel, Standby, TcpRedis, sql
from zmqagents.errors import StateError, StoreError

pytestmark = pytest.mark.integration

NAME = "store.test"


class NameServer:
    """Knows one name. Its ``answer`` is an address or an error number, and comes once ``responds`` is set."""

    def __init__(self):
        self.answer = "127.0.0.1"
        self.responds = threading.Event()
        self.responds.set()
        self._real = socket.getaddrinfo

    def fail(self, fault):
        if fault == "silent":
            self.responds.clear()
        else:
            self.answer = socket.EAI_NONAME if fault == "deleted" else socket.EAI_AGAIN

    def recover(self, answer):
        self.answer = answer
        self.responds.set()

    def getaddrinfo(self, host, *arguments, **options):
        if host == NAME:
            self.responds.wait()
            if isinstance(host := self.answer, int):
                raise socket.gaierror(host, "no address")
        return self._real(host, *arguments, **options)


@pytest.fixture
def names(monkeypatch):
    names = NameServer()
    monkeypatch.setattr(socket, "getaddrinfo", names.getaddrinfo)
    monkeypatch.setattr("zmqagents.state.server.RECONNECT_S", 0.5)
    yield names
    names.responds.set()


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["silent", "failing"])
@pytest.mark.parametrize("kind", ["single", "sentinel", "cluster"])
async def test_redis_is_not_written_until_its_name_resolves(names, kind, fault):
    with ExitStack() as stack:
        primary = stack.enter_context(running(ClusterNode() if kind == "cluster" else TcpRedis()))
        url = f"redis://{NAME}:{primary.port}"
        if kind == "sentinel":
            url = f"redis+sentinel://{NAME}:{stack.enter_context(running(Sentinel(primary))).port}/shop"
        elif kind == "cluster":
            url = f"redis+cluster://{NAME}:{primary.port}"
            primary.ask("CONFIG", "SET", "cluster-announce-hostname", NAME)
            primary.ask("CLUSTER", "ADDSLOTSRANGE", 0, 16_383)
            await eventually(lambda: "cluster_state:ok" in str(primary.ask("CLUSTER", "INFO")))
        async with opened(url) as store:
            await store.transact([insert("before")])
            names.fail(fault)
            assert primary.ask("CLIENT", "KILL", "USER", "default")
            with pytest.raises(StoreError):
                await within(store.transact([insert("during")]))
            names.recover("127.0.0.1")
            assert await within(store.transact([insert("after")])) == [True]


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["silent", "failing", "deleted"])
async def test_primary_whose_replica_has_left_goes_on_only_if_the_sentinels_are_gone(names, fault, monkeypatch):
    monkeypatch.setattr("zmqagents.state.redis_sentinel.CHECK_S", 0)
    with (
        running(TcpRedis()) as primary,
        running(TcpRedis("--replicaof", "127.0.0.1", str(primary.port))) as replica,
        running(Sentinel(primary)) as sentinel,
    ):
        await eventually(lambda: primary.ask("ROLE")[2])  # it lists a replica a moment after that one has its data
        async with opened(f"redis+sentinel://{NAME}:{sentinel.port}/shop") as store:
            await store.transact([insert("before")])
            names.fail(fault)
            replica.ask("REPLICAOF", "NO", "ONE")  # as in SENTINEL FAILOVER
            await eventually(lambda: not primary.ask("INFO")["connected_slaves"])
            with nullcontext() if fault == "deleted" else pytest.raises(StoreError):
                assert await within(store.transact([insert("during")])) == [True]


# -- a name that is switched to a new primary ----------------------------------------------------------------------

OLD, NEW = "127.0.0.1", "127.0.0.2"


@pytest.fixture
def port():
    """Is free at both addresses."""
    return free_port("")


def listening(server, *options):
    command = [*server.command(), *map(str, options)]
    server.command = lambda: command
    return running(server)


class RedisPair:
    def __init__(self, stack, port):
        self.url = f"redis://{{}}:{port}"
        options = ["--port", port, "--repl-diskless-sync-delay", 0, "--protected-mode", "no"]
        stack.enter_context(listening(RedisServer(), "--bind", OLD, *options))
        stack.enter_context(listening(RedisServer(), "--bind", NEW, *options, "--replicaof", OLD, port))
        self._old, self._new = [stack.enter_context(redis.Redis(address, port)) for address in (OLD, NEW)]

    async def promote(self):
        await eventually(lambda: self._new.info().get("master_link_status") == "up")
        self._old.set("replicated", 1)
        await eventually(lambda: self._new.get("replicated"))
        self._new.replicaof("NO", "ONE")

    def disconnect_clients(self):
        self._old.client_kill_filter(_type="normal")


class PostgresqlPair:
    def __init__(self, stack, port):
        self.url = f"postgresql://postgres@{{}}:{port}/postgres"
        self._stack, self._port = stack, port
        self._old = self._start(PostgresqlServer(), OLD)

    def _start(self, server, address):
        server._url += f"&port={self._port}"
        return self._stack.enter_context(listening(server, "-h", address, "-p", self._port))

    async def promote(self):
        sql(self._start(Standby(self._old), NEW)._url, "SELECT pg_promote()")

    def disconnect_clients(self):
        sql(self._old._url, "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE client_addr IS NOT NULL")


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs a second loopback address")
@pytest.mark.parametrize(
    ("start", "fault"), [(RedisPair, "silent"), (RedisPair, "failing"), (PostgresqlPair, "failing")]
)
async def test_former_primary_gets_no_deposit_while_the_name_server_is_down(names, port, start, fault):
    with ExitStack() as stack:
        pair = start(stack, port)
        async with hosting(pair.url.format(NAME)) as add:
            await add(1)
            await pair.promote()
            names.fail(fault)
            pair.disconnect_clients()
            with pytest.raises(StateError):
                await add(2)
            names.recover(NEW)
            assert await add(4) == 5
        assert await values(pair.url.format(OLD)) == {"counter/a": b'{"total":1}'}
        assert await values(pair.url.format(NEW)) == {"counter/a": b'{"total":5}'}
