"""An agent whose handler is whatever function a test gives it."""

from __future__ import annotations

import asyncio
from collections import Counter

from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.integration.clusters import DEADLINE_S
from zmqagents import concurrency

ACTOR, SOLOIST = AgentId("actor", "1"), AgentId("soloist", "1")

scripts = {}
calls = Counter()


class Actor(RoutedAgent):
    def __init__(self):
        super().__init__("Runs the script that its message names")
        self.notes = []

    @rpc
    async def on_name(self, message: str, ctx: MessageContext) -> str:
        calls[message] += 1
        return repr(await scripts[message.partition(" ")[0]](self))

    async def save_state(self):
        return {"notes": self.notes}

    async def load_state(self, state):
        self.notes = state["notes"]


@concurrency(per_agent=1, per_process=1)
class Soloist(Actor):
    pass


def script(function):
    """Register the function, and return the message that runs it. The response is the ``repr`` of its result."""
    scripts[function.__name__] = function
    return function.__name__


async def paid(name, result=None):
    """Stands for a model call."""
    calls[name] += 1
    return f"{name} {calls[name]}" if result is None else result


async def reach(job, state):
    """Wait for the job to be in this state, and return its status."""

    async def poll():
        while (status := await job.status()).state != state:  # noqa: ASYNC110 - as a user would
            await asyncio.sleep(0.005)
        return status

    return await asyncio.wait_for(poll(), DEADLINE_S)
