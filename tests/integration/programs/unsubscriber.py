"""A transport that unsubscribes from an endpoint, and then blocks its event loop until a command arrives."""

from __future__ import annotations

import asyncio
import sys

from tests.contract.transports import Node
from tests.integration.programs.reporting import SETTINGS, report
from zmqagents.transport.zeromq import ZeroMqTransport


async def main() -> None:
    node = Node(ZeroMqTransport, "node")
    node.transport.subscribe(SETTINGS["endpoint"])
    await node.seen.saw("gossip up", SETTINGS["endpoint"])
    node.transport.unsubscribe(SETTINGS["endpoint"])
    report("blocked")
    sys.stdin.readline()
    await node.close()


asyncio.run(main())
