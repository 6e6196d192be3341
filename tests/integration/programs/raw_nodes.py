"""Many nodes in one process, each a bare DEALER that attaches to a forwarder and then reads nothing."""

from __future__ import annotations

import asyncio
import contextlib
import os
import resource

import zmq

from tests.integration.programs.reporting import SETTINGS, Commands, report
from tests.support.curve import give_key
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.codec import encode_envelope
from zmqagents.protocol.wire.ids import ANYONE, make_node_id


async def main() -> None:
    commands = Commands()
    count = SETTINGS["count"]
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    context.set(zmq.MAX_SOCKETS, count + 10)
    nodes = []
    for _ in range(count):
        node_id = make_node_id(os.urandom(16))
        node = context.socket(zmq.DEALER)
        node.set(zmq.LINGER, 0)
        node.set(zmq.ROUTING_ID, node_id)
        node.set(zmq.HEARTBEAT_IVL, 750)  # as SPEC.md section 1 asks for
        node.set(zmq.HEARTBEAT_TIMEOUT, 2_750)
        node.set(zmq.HEARTBEAT_TTL, 3_500)
        give_key(node, SETTINGS["cluster"])
        node.connect(SETTINGS["endpoint"])
        attach = f.Attach(1, 1, SETTINGS["cluster"], 1)
        node.send_multipart(encode_envelope(f.Envelope(node_id, ANYONE, 0, 0, 0, 0, [attach])))
        nodes.append(node)
    for node in nodes:
        await asyncio.to_thread(node.poll)  # nobody else uses it meanwhile
    report("attached")
    await commands.next()
    for node in nodes:
        node.close()
    context.term()


with contextlib.suppress(KeyboardInterrupt):
    asyncio.run(main())
