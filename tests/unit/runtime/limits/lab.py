"""Hosts of a ``least_loaded`` type in virtual time, and their callers."""

import asyncio
from functools import partial

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.twins.clock import block_loop
from zmqagents import Concurrency, durable_sleep, placement, send_part

MODEL = AgentId("model", "default")
both_methods = pytest.mark.parametrize("method", ["call", "job"])


@placement("least_loaded")
class Model(RoutedAgent):
    def __init__(self, lab, name, takes_s):
        super().__init__(name)
        self.lab, self.name, self.takes_s = lab, name, takes_s

    @rpc
    async def on_prompt(self, message: str, ctx: MessageContext) -> str:
        if message.startswith("nap"):
            await durable_sleep("nap", 3)
        self.lab.runs.append((self.name, message))
        if self.name in self.lab.broken:
            raise OSError("no GPU")
        if message.startswith("invalid"):
            raise ValueError(message)
        if message.startswith("block"):
            block_loop(self.takes_s)
            return self.name
        await send_part(self.name)
        await ctx.cancellation_token.link_future(asyncio.ensure_future(asyncio.sleep(self.takes_s)))
        return self.name


class Lab:
    """Hosts of ``Model``, and what they have run, moved and requested."""

    def __init__(self, cluster, state):
        self.cluster = cluster
        self.settings = {"state": state, "heartbeat_s": 1, "zmtp_heartbeat_s": 0.75}
        self.limits = Concurrency(per_process=1)
        self.runs, self.broken = [], set()
        self.moves = self.requests = 0

    async def host(self, name, takes_s, **settings):
        runtime = self.cluster.make(**{**self.settings, "concurrency": {"model": self.limits}, **settings})
        await Model.register(runtime, "model", partial(Model, self, name, takes_s))
        await runtime.start()
        return runtime

    async def caller(self, hosts=1):
        runtime = await self.cluster.host(**self.settings)
        await runtime.wait_for_agents("model", hosts)
        return runtime

    async def stuck(self, **settings):
        """A caller, and the only host, whose slot is taken for 5 s."""
        host = await self.host("slow", 5, **settings)
        caller = await self.caller()
        self.first = await queue(caller, ["first"])
        return caller, host

    def ran_at(self, name):
        return [message for host, message in self.runs if host == name]


def now_s():
    return asyncio.get_running_loop().time()


async def run(caller, message, method="call", agent=MODEL, **options):
    if method == "call":
        return await caller.send_message(message, agent, **options)
    return await (await caller.submit(message, agent)).result()


async def queue(caller, messages, *arguments, **options):
    """Send the messages, and return a future for their results or errors once they have arrived."""
    results = asyncio.gather(*(run(caller, one, *arguments, **options) for one in messages), return_exceptions=True)
    await asyncio.sleep(0.1)
    return results
