"""Agents for the tests of jobs."""

from __future__ import annotations

import asyncio
import threading
from collections import defaultdict
from dataclasses import dataclass

from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from zmqagents import concurrency, send_part

WORKER, SERIAL = AgentId("worker", "1"), AgentId("serial", "1")

started = []
"""The name of each Work whose handler has started."""
gates = defaultdict(asyncio.Event)


@dataclass
class Work:
    name: str
    gate: str = ""
    """Waits until the gate of this name is set."""
    failures: int = 0
    parts: int = 0
    child: str = ""
    """An agent to which it submits a job, which it awaits."""
    blocks: bool = False
    """Blocks the event loop for good."""


class Worker(RoutedAgent):
    def __init__(self):
        super().__init__("Records its work before it does it")
        self.done = []

    @rpc
    async def on_work(self, message: Work, ctx: MessageContext) -> str:
        started.append(message.name)
        self.done.append(message.name)
        for number in range(message.parts):
            await send_part(f"part {number + 1}")
        if message.child:
            step = f"{ctx.message_id}/step"
            await (await self.runtime.submit(Work(step), AgentId.from_str(message.child), job_id=step)).result()
        if message.blocks:
            await asyncio.sleep(0.2)  # so that submit() gets its response
            threading.Event().wait()
        if message.gate:
            await gates[message.gate].wait()
        if message.failures and started.count(message.name) <= message.failures:
            raise ConnectionResetError(message.name)
        return message.name.upper()

    async def save_state(self):
        return {"done": self.done}

    async def load_state(self, state):
        self.done = state["done"]


@concurrency(per_agent=1, per_process=2)
class Serial(Worker):
    pass


async def done_by(runtime, agent):
    return (await runtime.agent_save_state(agent))["done"]
