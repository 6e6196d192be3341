"""A transport in a state in which libzmq may stop reading a connection. It stays so until a command arrives."""

from __future__ import annotations

import asyncio
import sys
from dataclasses import replace

import zmq

from tests.contract.transports import FAST, Node, eventually
from tests.integration.programs.reporting import SETTINGS, report
from tests.integration.transport.test_relay_socket import Recorder
from zmqagents.transport.zeromq import ZeroMqTransport
from zmqagents.transport.zeromq.relay_socket import RelaySocket

OPTIONS = replace(FAST, zmtp_heartbeat_ms=20, zmtp_timeout_ms=60_000, linger_ms=60_000)


class ReaperStall:
    """Blocks libzmq's reaper thread, as a starved CPU would: it waits for somebody to read a monitor's last event."""

    def __init__(self, context, name):
        self._context, self._address = context, f"inproc://{name}"
        with context.socket(zmq.PAIR) as socket:
            socket.monitor(self._address, zmq.EVENT_MONITOR_STOPPED)

    def end(self):
        with self._context.socket(zmq.PAIR) as pair:
            pair.connect(self._address)
            pair.recv_multipart()


def block(**fields):
    report("blocked", **fields)
    sys.stdin.readline()


async def close_path_while_starved():
    node = Node(ZeroMqTransport, "node", OPTIONS)
    await node.dial(1, SETTINGS["endpoint"])
    context = node.transport._sockets.context
    first = ReaperStall(context, "first")
    node.transport.close_path(1)
    second = ReaperStall(context, "second")
    first.end()  # the reaper starts to close the path, and stalls again
    block()
    second.end()
    await node.close()


async def stop_with_a_backlog():
    node = Node(ZeroMqTransport, "node", OPTIONS)
    await node.dial(1, SETTINGS["endpoint"])
    for _ in range(50):
        node.send(1, bytes(1 << 20))
    node.transport.close_now()
    block()
    await node.close()


async def busy_node():
    node = Node(ZeroMqTransport, "node", replace(OPTIONS, queue_messages=10))
    block(endpoint=node.endpoint)
    await node.seen.got(SETTINGS["messages"])
    await node.close()


async def busy_forwarder():
    events = Recorder()
    socket = RelaySocket(["tcp://127.0.0.1:0"], events)
    block(endpoint=socket.endpoints[0])
    await eventually(lambda: len(events.messages) == SETTINGS["messages"], "messages")
    await socket.close()


asyncio.run(globals()[SETTINGS["scenario"]]())
