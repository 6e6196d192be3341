"""A ROUTER closes the connection of a peer that is silent beyond the TTL it has announced, and no other."""

import asyncio
import contextlib
import os
import select
import socket
import sys

import pytest
import zmq

from tests.integration.transport.zmtp import GREETING, framed, ready
from tests.support.clusters import endpoint_of, eventually
from tests.support.forwarders import new_lab
from zmqagents.endpoints import parse_endpoint
from zmqagents.protocol.wire.ids import make_node_id
from zmqagents.transport.base import TransportOptions
from zmqagents.transport.zeromq import silence
from zmqagents.transport.zeromq.options import TTL_PROPERTY, prepare

pytestmark = [pytest.mark.integration, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux's TCP_INFO")]

SHORT = b"100"


@pytest.fixture(autouse=True)
def frequent_checks(monkeypatch):
    monkeypatch.setattr(silence, "CHECK_S", 0.02)


@pytest.fixture
def stack():
    with contextlib.ExitStack() as made:
        yield made


@pytest.fixture(params=["forwarder", "member"])
async def endpoint(request, cluster):
    if request.param == "member":
        yield endpoint_of(await cluster.host(insecure_lan=True))
    else:
        async with new_lab() as lab:
            yield (await lab.forwarder(insecure_lan=True)).endpoints[0]


def new_id():
    return make_node_id(os.urandom(16))


def is_closed(connection):
    poller = select.poll()
    poller.register(connection, select.POLLRDHUP)
    return bool(poller.poll(0))


def peer(stack, endpoint, ttl=None, message=b"hello"):
    """A connection that shakes hands, sends the message, and is then as silent as a frozen process."""
    connection = stack.enter_context(socket.create_connection(tuple(parse_endpoint(endpoint))))
    announced = {} if ttl is None else {TTL_PROPERTY: ttl}
    connection.sendall(GREETING)
    connection.recv(len(GREETING), socket.MSG_WAITALL)
    connection.sendall(ready(Socket_Type=b"DEALER", Identity=new_id(), **announced))
    if message:
        connection.sendall(framed(message))
    return connection


async def until_a_frozen_peer_is_noticed(stack, endpoint):
    """Its TTL is longer, so whatever was silent before it has had its turn."""
    witness = peer(stack, endpoint, b"300")
    await eventually(lambda: is_closed(witness))


async def test_peer_that_falls_silent_after_a_message_is_disconnected(stack, endpoint):
    frozen = peer(stack, endpoint, SHORT)
    await eventually(lambda: is_closed(frozen))


async def test_peers_with_a_longer_ttl_or_without_a_valid_one_stay_connected(stack, endpoint):
    ttls = [None, b"2000000", b"0", b"-1", b"", b"soon", b"\xff", b"9" * 150]
    peers = {ttl: peer(stack, endpoint, ttl) for ttl in ttls}
    await until_a_frozen_peer_is_noticed(stack, endpoint)
    assert [ttl for ttl, connection in peers.items() if is_closed(connection)] == []


async def test_peer_is_not_watched_before_its_first_message(stack, endpoint):
    slow = peer(stack, endpoint, SHORT, message=b"")
    await until_a_frozen_peer_is_noticed(stack, endpoint)
    assert not is_closed(slow)


@pytest.mark.parametrize(("heartbeat_ms", "ttl_ms"), [(750, "1500"), (5_000, "10000"), (1, "100"), (60_000, "120000")])
def test_dealer_announces_the_ttl_of_its_pings(heartbeat_ms, ttl_ms):
    options = TransportOptions(zmtp_heartbeat_ms=heartbeat_ms, zmtp_timeout_ms=heartbeat_ms, linger_ms=0)
    with zmq.Context() as context, context.socket(zmq.ROUTER) as router, context.socket(zmq.DEALER) as dealer:
        prepare(dealer, new_id(), options)
        dealer.heartbeat_ivl = 0  # or the shortest timeout could drop the message
        router.bind("tcp://127.0.0.1:0")
        dealer.connect(router.last_endpoint.decode())
        dealer.send(b"hello")
        assert router.recv_multipart(copy=False)[1].get(TTL_PROPERTY) == ttl_ms


class Site:
    """A watch of plain connections, which the test reads, closes and replaces in place of libzmq."""

    def __init__(self, stack):
        self._stack = stack
        self._listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        endpoint = f"tcp://127.0.0.1:{self._listener.getsockname()[1]}"
        self.watch = silence.SilenceWatch(asyncio.get_running_loop(), lambda: [endpoint])
        stack.callback(self.watch.close)

    def connect(self):
        """Both ends: the peer's, and the accepted one."""
        far = self._stack.enter_context(socket.create_connection(self._listener.getsockname()))
        far.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return far, self._stack.enter_context(self._listener.accept()[0])

    def hear(self, connection, ttl=SHORT):
        self.watch.heard(new_id(), {zmq.SRCFD: connection.fileno(), TTL_PROPERTY: ttl})

    async def until_a_frozen_peer_is_noticed(self):
        far, near = self.connect()
        self.hear(near, b"300")
        await eventually(lambda: is_closed(far))


@pytest.fixture
async def site():
    with contextlib.ExitStack() as stack:
        yield Site(stack)


async def test_connection_stays_while_its_input_is_unread(site):
    far, near = site.connect()
    far.sendall(b"x")
    site.hear(near)
    await site.until_a_frozen_peer_is_noticed()
    assert not is_closed(far)
    near.recv(1)
    await eventually(lambda: is_closed(far))


async def test_connection_stays_while_a_message_trickles_in(site, monkeypatch):
    far, near = site.connect()
    check_all = site.watch._check_all

    def trickle_and_check():
        far.sendall(b"x")
        near.recv(1)
        check_all()

    monkeypatch.setattr(site.watch, "_check_all", trickle_and_check)
    site.hear(near)
    await site.until_a_frozen_peer_is_noticed()
    assert not is_closed(far)


async def test_peer_gets_another_check_after_this_process_was_frozen(site, monkeypatch):
    far, near = site.connect()
    site.hear(near, b"30000")
    await eventually(lambda: site.watch._connections)
    [connection] = site.watch._connections.values()
    site.watch.close()  # the test does the checks
    # The silence is long, but began after the last check: the receive window may have been full since.
    connection.suspected_s = asyncio.get_running_loop().time() - 60
    monkeypatch.setattr(silence, "_silent_s", lambda _: 59.0)
    assert site.watch._check(connection)
    assert not is_closed(far)
    connection.suspected_s -= silence.CHECK_S
    assert not site.watch._check(connection)
    await eventually(lambda: is_closed(far))


async def test_next_connection_with_the_same_descriptor_is_left_alone(site):
    _, near = site.connect()
    site.hear(near)
    await eventually(lambda: site.watch._connections)
    next_far, next_near = site.connect()
    os.dup2(next_near.fileno(), near.fileno())
    await site.until_a_frozen_peer_is_noticed()
    assert not is_closed(next_far)


async def test_socket_of_the_program_that_got_the_descriptor_of_a_late_message_is_left_alone(site):
    own, other_end = site.connect()  # the dialling end doesn't have the ROUTER's port
    site.hear(own)
    socket.setdefaulttimeout(60)
    try:
        await site.until_a_frozen_peer_is_noticed()
    finally:
        socket.setdefaulttimeout(None)
    assert not is_closed(other_end)
    assert os.get_blocking(own.fileno())


async def test_file_or_nothing_at_the_descriptor_of_a_late_message_is_forgotten(site, tmp_path):
    with (tmp_path / "file").open("w") as file:
        site.hear(file)
        site.watch.heard(new_id(), {zmq.SRCFD: 1 << 30, TTL_PROPERTY: SHORT})
        await site.until_a_frozen_peer_is_noticed()
    assert site.watch._connections == {}


async def test_nothing_is_watched_on_other_platforms(stack, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("sys.platform", "darwin")
        site = Site(stack)
    site.hear(site.connect()[1])
    assert (site.watch._heard, site.watch._timer) == ({}, None)
