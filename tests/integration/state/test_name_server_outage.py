"""A store that is known by a name reconnects while no name server responds. The name server is a fake."""

import socket
import threading
from contextlib import ExitStack

import pytest

from tests.integration.state.stored import opened
from tests.integration.state.test_store_failover import insert
from tests.support.clusters import eventually, within
from tests.support.databases import running
from tests.support.effort import soak
from tests.support.replication import ClusterNode, Sentinel, TcpRedis
from zmqagents.state import server
from zmqagents.state.server import resolve_addresses

pytestmark = pytest.mark.integration

NAME = "store.test"


class NameServer:
    """Knows one name. Its ``answer`` is an address or an error number, and comes once ``responds`` is set."""

    def __init__(self):
        self.answer = "127.0.0.1"
        self.responds = threading.Event()
        self.responds.set()
        self._real = socket.getaddrinfo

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
    monkeypatch.setattr(server, "_last_addresses", {})
    yield names
    names.responds.set()


async def test_name_keeps_its_addresses_after_a_temporary_failure(names):
    await resolve_addresses(NAME)
    names.answer = socket.EAI_AGAIN
    assert await resolve_addresses(NAME) == ["127.0.0.1"]


async def test_deleted_name_loses_its_addresses(names):
    await resolve_addresses(NAME)
    for names.answer in (socket.EAI_NONAME, socket.EAI_AGAIN):
        with pytest.raises(socket.gaierror):
            await resolve_addresses(NAME)


async def test_late_answer_serves_the_next_attempt(names):
    await resolve_addresses(NAME)
    names.responds.clear()
    assert await within(resolve_addresses(NAME)) == ["127.0.0.1"]
    names.answer = "127.0.0.2"
    names.responds.set()
    await eventually(lambda: server._last_addresses[NAME] == ["127.0.0.2"])
    names.responds.clear()
    assert await within(resolve_addresses(NAME)) == ["127.0.0.2"]


@pytest.mark.parametrize("kind", ["single", "sentinel", *soak("cluster")])
async def test_redis_reconnects_while_the_name_server_is_silent(names, kind):
    with ExitStack() as stack:
        primary = stack.enter_context(running(ClusterNode() if kind == "cluster" else TcpRedis()))
        url = f"redis://{NAME}:{primary.port}"
        if kind == "sentinel":
            url = f"redis+sentinel://{NAME}:{stack.enter_context(running(Sentinel(primary))).port}/shop"
        elif kind == "cluster":
            url = f"redis+cluster://{NAME}:{primary.port}"
            primary.ask("CLUSTER", "ADDSLOTSRANGE", 0, 16_383)
            await eventually(lambda: "cluster_state:ok" in str(primary.ask("CLUSTER", "INFO")))
        async with opened(url) as store:
            await store.transact([insert("before")])
            names.responds.clear()
            assert primary.ask("CLIENT", "KILL", "USER", "default")
            assert await within(store.transact([insert("after")])) == [True]
