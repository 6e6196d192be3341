"""Clients that connect to a process and send obsolete ZMTP or nothing at all."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
import threading
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from tests.contract.transports import FAST, Node, port_of
from tests.integration.transport.zmtp import GREETING, accepted, framed, ready
from tests.support.actors import ask, start
from tests.support.agents import agent
from tests.support.clusters import Cluster, endpoint_of, eventually, within
from tests.support.messages import Text
from tests.support.processes import Launch
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.codec import GOSSIP_PREFIX, encode_envelope
from zmqagents.protocol.wire.ids import ANYONE
from zmqagents.protocol.wire.records import Phase, Record, encode_record
from zmqagents.transport.zeromq import ZeroMqTransport

pytestmark = pytest.mark.integration

DESCRIPTORS = 128
STRANGER = b"stranger".ljust(16, b".")
PING = bytes(encode_envelope(f.Envelope(STRANGER, ANYONE, 0, 0, 0, 0, [f.Ping(1, 0)]))[0])


@contextlib.contextmanager
def idle_connections(endpoint: str, count: int) -> Iterator[None]:
    """That many connections on which nothing is said."""
    with contextlib.ExitStack() as stack:
        for _ in range(count):
            connection = stack.enter_context(socket.socket())
            connection.setblocking(False)
            connection.connect_ex(("127.0.0.1", port_of(endpoint)))
        yield


async def test_process_reserves_descriptors_when_unidentified_peers_connect(launch: Launch, cluster: Cluster) -> None:
    limited = ("sh", "-c", f'ulimit -n {DESCRIPTORS}; exec "$@"', "sh")
    caller = await cluster.host()
    worker = await launch("worker", prefix=limited, cluster=cluster.name, seeds=[endpoint_of(caller)], discovery="none")
    await worker.report("started")
    await within(caller.wait_for_agents("worker"))
    [peer] = caller.peers()

    with idle_connections(peer.endpoint, 2 * DESCRIPTORS):
        await worker.log("incoming connections")
        await eventually(lambda: len([*Path(f"/proc/{worker.pid}/fd").iterdir()]) < DESCRIPTORS * 3 / 4)
        assert await within(caller.send_message(Text("hello"), agent("worker"))) == Text("HELLO")


def as_dealer(port: int) -> socket.socket:
    """A connection of the DEALER with the routing id STRANGER, to which the process has answered."""
    connection = socket.create_connection(("127.0.0.1", port), timeout=60)
    connection.sendall(GREETING + ready(Socket_Type=b"DEALER", Identity=STRANGER))
    for said, answer in ((b"", b"READY"), (framed(PING), STRANGER)):  # PONG names whom it is for
        connection.sendall(said)
        heard = b""
        while answer not in heard:
            heard += connection.recv(4_096)
    return connection


async def test_process_survives_a_reset_of_a_replaced_connection(launch: Launch, cluster: Cluster) -> None:
    caller = await cluster.host(insecure_lan=True)
    worker = await launch(
        "worker", cluster=cluster.name, seeds=[endpoint_of(caller)], discovery="none", insecure_lan=True
    )
    await worker.report("started")
    await within(caller.wait_for_agents("worker"))
    [peer] = caller.peers()

    for _ in range(3):
        old = await within(asyncio.to_thread(as_dealer, port_of(peer.endpoint)))
        new = await within(asyncio.to_thread(as_dealer, port_of(peer.endpoint)))
        old.sendall(framed(PING))
        await asyncio.sleep(0.1)  # in which libzmq finds that nobody reads it; nothing shows that
        old.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        old.close()
        await asyncio.sleep(1.0)  # more than the interval of ZMTP PINGs, after which libzmq would abort the process
        assert await within(caller.send_message(Text("hello"), agent("worker"))) == Text("HELLO")
        new.close()


class Flooder:
    """A member that answers as a ROUTER or as a PUB, and then sends more than libzmq would queue by default."""

    def __init__(self) -> None:
        self.connected: set[str] = set()
        """The types of the sockets that have connected."""
        self.flooded: set[str] = set()
        """Those whose connections have been flooded, and then reset."""
        self.floods = threading.Event()
        self._server = socket.create_server(("127.0.0.1", 0))
        self.endpoint = f"tcp://127.0.0.1:{self._server.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def hello(self, cluster: str, target: bytes) -> bytes:
        """What makes it a member."""
        here = (self.endpoint,)
        record = Record(STRANGER, 1, Phase.ACTIVE, "flooder", cluster, here, here, (1, 1), {}, frozenset(), {}, {}, 0)
        greeting = f.Hello(1, 1, cluster, 0, encode_record(record))
        return bytes(encode_envelope(f.Envelope(STRANGER, target, 1, 0, 0, 0, [greeting]))[0])

    def close(self) -> None:
        """Connections that come from now on are refused."""
        self._server.shutdown(socket.SHUT_RDWR)
        self._server.close()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):  # closed
            while True:
                connection, _ = self._server.accept()
                threading.Thread(target=self._serve, args=(connection,), daemon=True).start()

    def _serve(self, connection: socket.socket) -> None:
        with connection, contextlib.suppress(OSError):
            kind = accepted(connection)
            self.connected.add(kind)
            connection.settimeout(0.1)
            while not self.floods.is_set():
                with contextlib.suppress(TimeoutError):
                    if not connection.recv(4_096):
                        return
                    connection.sendall(framed(b"\x04PONG", flags=4))
            with contextlib.suppress(TimeoutError):  # libzmq reads no more
                connection.sendall(framed((GOSSIP_PREFIX if kind == "SUB" else b"") + b"flood") * 50_000)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.flooded.add(kind)


async def test_busy_process_survives_a_flood_and_a_reset_from_a_dialled_peer(
    launch: Launch, cluster: Cluster, tmp_path: Path
) -> None:
    observer = await cluster.host(insecure_lan=True)
    flooder = Flooder()
    [victim] = await start(
        launch,
        cluster.name,
        "victim",
        count=False,
        seeds=[endpoint_of(observer), flooder.endpoint],
        discovery="none",
        insecure_lan=True,
        join_timeout_s=0.3,
    )
    await eventually(observer.peers)
    [peer] = observer.peers()
    joining = await within(asyncio.to_thread(as_dealer, port_of(peer.endpoint)))
    joining.sendall(framed(flooder.hello(cluster.name, bytes.fromhex(peer.node_id))))
    await eventually(lambda: flooder.connected == {"DEALER", "SUB"})

    await victim.tell("block", until=str(tmp_path / "go on"))
    await victim.report("blocked")
    flooder.floods.set()
    await eventually(lambda: flooder.flooded == {"DEALER", "SUB"})
    await asyncio.sleep(1.0)  # more than the interval of ZMTP PINGs, after which libzmq would abort the process
    (tmp_path / "go on").touch()
    assert await ask(victim, "executed") == []
    joining.close()
    flooder.close()


async def test_busy_process_survives_a_reset_from_a_peer_it_has_unsubscribed_from(launch: Launch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(60)
        process = await launch("unsubscriber", endpoint=f"tcp://127.0.0.1:{server.getsockname()[1]}")
        connection, _ = await asyncio.to_thread(server.accept)
    with connection:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        await within(asyncio.to_thread(accepted, connection))
        await process.report("blocked")
        with contextlib.suppress(ConnectionError):
            for _ in range(3):
                connection.sendall(framed(GOSSIP_PREFIX))
                await asyncio.sleep(0.05)
    await asyncio.sleep(1.0)  # more than the interval of ZMTP PINGs, after which libzmq would abort the process
    assert "Assertion failed" not in process.stderr
    await process.tell("continue")
    assert await process.exit_code() == 0


@pytest.fixture
async def node() -> AsyncIterator[Node]:
    made = Node(ZeroMqTransport, "node", FAST)
    yield made
    await made.close()


async def test_closed_path_does_not_wait_for_a_peer_that_reads_nothing() -> None:
    """While libzmq waits for that, it reads nothing either, and would abort the process if the peer were reset."""
    node = Node(ZeroMqTransport, "node", replace(FAST, linger_ms=5_000, zmtp_timeout_ms=5_000))
    with socket.create_server(("127.0.0.1", 0)) as server:
        node.transport.open_path(1, f"tcp://127.0.0.1:{server.getsockname()[1]}")
        connection, _ = await within(asyncio.to_thread(server.accept))
    with connection:
        await within(asyncio.to_thread(accepted, connection))
        await node.seen.saw("up", 1)
        for _ in range(50):
            node.send(1, bytes(1 << 20))  # more than TCP buffers
        node.transport.close_path(1)
        until = asyncio.get_running_loop().time() + 3.0
        with pytest.raises((ConnectionResetError, BrokenPipeError)):
            while asyncio.get_running_loop().time() < until:
                connection.sendall(framed(b"?"))
                await asyncio.sleep(0.01)
    await node.close()


def in_old_frames(*parts: bytes) -> bytes:
    """As ZMTP 1.0 has it, which knows no greeting: length, flags, body."""
    flags = [1] * (len(parts) - 1) + [0]
    return b"".join(bytes([len(part) + 1, more]) + part for part, more in zip(parts, flags, strict=True))


HEADER = b"POST /" + b"x" * 50 + b" HTTP/1.1\r\nHost: here\r\n\r\n"  # 'P' is the length of the first frame: 80


@pytest.mark.parametrize(
    "said",
    [in_old_frames(STRANGER) + in_old_frames(PING), HEADER + in_old_frames(PING)],
    ids=["ZMTP 1.0", "a web page's POST"],
)
async def test_envelope_in_old_frames_is_not_read(node: Node, said: bytes) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", port_of(node.endpoint))
    writer.write(said)

    with contextlib.suppress(ConnectionResetError):
        await within(reader.read())  # until the other side hangs up

    assert node.seen.messages == []
    assert node.seen.strays == []
    writer.close()
