"""Forks ``size`` idle members that share one core. Each reports the peers that come and go."""

import asyncio
import gc
import logging
import os

import zmqagents.discovery.mdns
import zmqagents.runtime.wiring  # noqa: F401 - or each fork would import them
from tests.integration.programs.reporting import SETTINGS, Commands, report
from zmqagents import ZmqAgentRuntime

SIZE = SETTINGS.pop("size")


async def be_a_member():
    Commands()  # ends this process with the test
    peers = set()
    async with ZmqAgentRuntime(instance_id=str(os.getpid()), **SETTINGS) as runtime:
        async for peer, is_present in runtime.peer_changes():
            peers ^= {peer.node_id}
            if not is_present:
                report("gone", pid=int(peer.instance_id))
            elif len(peers) == SIZE - 1:
                report("knows all", pid=os.getpid())


logging.disable(logging.WARNING)
os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
gc.freeze()
for _ in range(SIZE - 1):
    if os.fork() == 0:
        break
asyncio.run(be_a_member())
