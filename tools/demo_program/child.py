"""The lifecycle of a demo process: join, play its role, and leave when the conductor is gone.

A child exits when its standard input closes. That covers every way in which a conductor can end, including SIGKILL,
because the pipe closes with it. Nothing is ever sent through the pipe.
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Awaitable, Callable

from zmqagents import ZmqAgentRuntime

from . import reports

# Leaving notifies two local peers, which takes milliseconds; a child that can't do so exits anyway.
LEAVE_TIMEOUT_S = 5.0

# Three processes start together and import for about a second each; a slow machine may need several.
MEET_TIMEOUT_S = 20.0

Step = Callable[[ZmqAgentRuntime], Awaitable[None]]


def run(register: Step, play: Step) -> None:
    """Run ``python -m tools.demo_program.PART CLUSTER NAME STORE``: ``register`` before joining, then ``play``."""
    _, cluster, name, store = sys.argv
    asyncio.run(_live(ZmqAgentRuntime(cluster=cluster, instance_id=name, state=store), register, play))


async def meet(runtime: ZmqAgentRuntime, **processes: int) -> None:
    """Return once every agent type named is hosted by that many processes, and report who they are."""
    for agent_type, count in processes.items():
        await runtime.wait_for_agents(agent_type, count, MEET_TIMEOUT_S)
    peers = [
        reports.Peer(
            name=peer.instance_id, endpoint=peer.endpoint, agent_types=list(peer.agent_types), source=peer.source
        )
        for peer in runtime.peers()
    ]
    reports.send(reports.Found(peers=peers))


async def _live(runtime: ZmqAgentRuntime, register: Step, play: Step) -> None:
    conductor_gone = asyncio.create_task(_end_of_input())
    part = asyncio.create_task(_part(runtime, register, play))
    try:
        await asyncio.wait({part, conductor_gone}, return_when=asyncio.FIRST_COMPLETED)
        if part.done():
            part.result()
        await conductor_gone  # agents keep serving until then
    finally:
        await _end(part)
        await asyncio.wait_for(runtime.stop(), LEAVE_TIMEOUT_S)


async def _part(runtime: ZmqAgentRuntime, register: Step, play: Step) -> None:
    await register(runtime)
    await runtime.start()
    reports.send(reports.Up(pid=os.getpid()))
    await play(runtime)


async def _end(task: asyncio.Task[None]) -> None:
    """Cancel ``task``, and wait until it has ended."""
    task.cancel()
    await asyncio.wait({task})


async def _end_of_input() -> None:
    reader = asyncio.StreamReader()
    loop = asyncio.get_running_loop()
    transport, _ = await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    try:
        await reader.read()
    finally:
        transport.close()
