"""libzmq aborts if a connection that it has stopped reading is reset before a heartbeat. No process gets there."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
import sys
from dataclasses import replace

import pytest

from tests.contract.transports import FAST, Node, port_of
from tests.integration.transport.zmtp import GREETING, accepted, framed, ready
from tests.support.clusters import within
from zmqagents.transport.zeromq import ZeroMqTransport

pytestmark = [pytest.mark.integration, pytest.mark.skipif(sys.platform != "linux", reason="counts bytes as Linux does")]

ZMTP_PING = framed(b"\x04PING\0\0", flags=4)
SETTLE_S = 0.2  # ten heartbeats of the program; what libzmq does meanwhile can't be observed


async def send_and_reset(connection, data):
    with connection, contextlib.suppress(ConnectionError):  # the process has hung up first
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        await asyncio.sleep(SETTLE_S)
        connection.sendall(data)
        await asyncio.sleep(SETTLE_S)
    await asyncio.sleep(SETTLE_S)


async def assert_survives(process):
    with contextlib.suppress(ConnectionError):
        await process.tell("continue")
    assert await process.exit_code() == 0, process.stderr


async def accept(server):
    server.settimeout(60)
    connection, _ = await asyncio.to_thread(server.accept)
    await within(asyncio.to_thread(accepted, connection))
    return connection


@pytest.mark.parametrize("scenario", ["close_path_while_starved", "stop_with_a_backlog"])
async def test_process_survives_a_reset_of_a_closing_connection(launch, scenario):
    with socket.create_server(("127.0.0.1", 0)) as server:
        process = await launch("closer", scenario=scenario, endpoint=f"tcp://127.0.0.1:{server.getsockname()[1]}")
        connection = await accept(server)
    await process.report("blocked")
    await send_and_reset(connection, framed(b"late"))
    await assert_survives(process)


@pytest.mark.parametrize("scenario", ["busy_node", "busy_forwarder"])
async def test_busy_process_survives_a_burst_and_a_reset(launch, scenario):
    process = await launch("closer", scenario=scenario, messages=600)
    connection = socket.create_connection(("127.0.0.1", port_of((await process.report("blocked"))["endpoint"])))
    connection.sendall(GREETING + ready(Socket_Type=b"DEALER", Identity=b"n" * 16))
    await send_and_reset(connection, (framed(b"x") + ZMTP_PING) * 600)
    await assert_survives(process)


async def test_close_delivers_a_backlog_to_a_slow_reader():
    def read_all(connection):
        received = 0
        while chunk := connection.recv(1 << 16):
            received += chunk.count(b"x")
        return received

    node = Node(ZeroMqTransport, "node", replace(FAST, linger_ms=60_000, zmtp_timeout_ms=60_000))
    with socket.create_server(("127.0.0.1", 0)) as server:
        node.transport.open_path(1, f"tcp://127.0.0.1:{server.getsockname()[1]}")
        connection = await accept(server)
    with connection:
        await node.seen.saw("up", 1)
        assert all(node.send(1, b"x" * 4_096) for _ in range(4_000))
        node.transport.close_now()
        await asyncio.sleep(SETTLE_S)
        assert await within(asyncio.to_thread(read_all, connection)) == 4_096 * 4_000
    await within(node.close())
