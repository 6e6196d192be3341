"""Database servers that accept only TLS, as managed ones do."""

import asyncio
import random
import shutil

import psutil
import pytest

from tests.integration.state.stored import hosting, live_row, opened, values
from tests.support.certificates import self_signed
from tests.support.clusters import eventually
from tests.support.databases import PostgresqlServer, RedisServer, running
from tests.support.ports import free_port
from tests.support.replication import USER, ClusterNode, Sentinel, TcpRedis
from tests.support.timeouts import DEADLINE_S
from zmqagents.errors import StoreError

pytestmark = pytest.mark.integration


class TlsRedis(RedisServer):
    """Moves the port of a Redis server to TLS."""

    def secured(self, cert, key):
        self.cert, self.key = cert, key
        self.url = f"rediss://127.0.0.1:{self.port}?ssl_ca_certs={cert}"
        return self

    def command(self):
        files = f"--tls-cert-file {self.cert} --tls-key-file {self.key} --tls-ca-cert-file {self.cert}"
        options = f"--port 0 --tls-port {self.port} --tls-auth-clients no --tls-replication yes --tls-cluster yes"
        return [*super().command(), *files.split(), *options.split()]


class TlsPrimary(TlsRedis, TcpRedis):
    pass


class TlsSentinel(TlsRedis, Sentinel):
    pass


class TlsNode(TlsRedis, ClusterNode):
    pass


class TlsPostgresql(PostgresqlServer):
    def __init__(self):
        super().__init__()
        self.port = free_port()
        self.cert, self.key = self_signed(self.folder)
        if USER:
            shutil.chown(self.key, USER)
        options = f"sslmode=verify-full&sslrootcert={self.cert}"
        self.url = self._url = f"postgresql://postgres@127.0.0.1:{self.port}/postgres?{options}"

    def command(self):
        files = [f"--ssl_cert_file={self.cert}", f"--ssl_key_file={self.key}"]
        return [*super().command(), "-h", "127.0.0.1", "-p", str(self.port), "--ssl=on", *files]


@pytest.fixture(autouse=True)
def _patient_discovery(monkeypatch):
    """On a busy machine, setting up TLS can outlast the timeout for one node."""
    monkeypatch.setattr("zmqagents.state.redis_topology._DISCOVERY_S", DEADLINE_S)


@pytest.fixture(scope="module")
def certificate(tmp_path_factory):
    return self_signed(tmp_path_factory.mktemp("tls"))


@pytest.fixture(params=["redis", "postgresql"])
def server(request, certificate):
    is_redis = request.param == "redis"
    with running(TlsPrimary().secured(*certificate) if is_redis else TlsPostgresql()) as started:
        yield started


async def test_large_states_and_reconnection(server):
    large = random.Random(1).randbytes(5 << 20)
    async with opened(server.url) as store:
        await (await live_row(store, "large/1"))(large)
    async with hosting(server.url) as add:
        assert await add(1) == 1
        server.kill()
        server.start()
        assert await add(1) == 2
    assert (await values(server.url))["large/1"] == large


async def test_close_releases_the_socket_without_a_response_from_the_server(server):
    def connections():
        return [one for one in psutil.Process().net_connections() if one.raddr and one.raddr.port == server.port]

    async with opened(server.url) as store:
        await store.open()
        assert connections()
        for process in server.processes():
            process.suspend()
    await asyncio.sleep(0)  # asyncio closes a transport's socket in a callback
    assert not connections()


async def test_untrusted_certificate_is_named_as_the_cause(server, tmp_path):
    other, _ = self_signed(tmp_path)
    with pytest.raises(StoreError, match="certificate verify failed"):
        async with hosting(server.url.replace(str(server.cert), str(other))):
            pass


async def test_spelling_of_another_client_still_verifies_the_certificate(server, tmp_path):
    url = server.url.replace("sslmode=", "pgbouncer=true&ssl=").replace("rediss:", "valkey:")
    url = url.replace("ssl_ca_certs", "ssl=true&ssl_cert_reqs=CERT_REQUIRED&ssl_ca_certs")
    assert await values(url) == {}
    with pytest.raises(StoreError, match="certificate verify failed"):
        await values(url.replace(str(server.cert), str(self_signed(tmp_path)[0])))


async def test_sentinel(certificate):
    with (
        running(TlsPrimary().secured(*certificate)) as primary,
        running(TlsSentinel(primary).secured(*certificate)) as sentinel,
    ):
        async with hosting(sentinel.url.replace("://", "+sentinel://").replace("?", "/shop?")) as add:
            await add(1)
        assert list(await values(primary.url)) == ["counter/a"]


async def test_cluster(certificate):
    with running(TlsNode().secured(*certificate)) as node:
        node.ask("CLUSTER ADDSLOTSRANGE", 0, 16_383)
        await eventually(lambda: node.ask("CLUSTER INFO")["cluster_state"] == "ok")
        async with hosting(node.url.replace("://", "+cluster://")) as add:
            await add(1)
        assert list(await values(node.url)) == ["counter/a"]
