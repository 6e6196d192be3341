"""Machines that come and go, each with a part of an index."""

import asyncio
from contextlib import contextmanager

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, TypeSubscription, rpc

from tests.support.clusters import eventually, joined_peers
from zmqagents import idempotent
from zmqagents.runtime.runtime import internals_of

INDEX = TopicId("index", "default")


class Shard(RoutedAgent):
    def __init__(self):
        super().__init__("Searches")

    @rpc
    async def on_text(self, message: str, ctx: MessageContext) -> str:
        if message == f"fail {self.id.type}":
            raise KeyError(message)
        return self.id.type

    @idempotent
    @rpc
    async def on_seconds(self, message: int, ctx: MessageContext) -> str:
        await asyncio.sleep(message)
        return self.id.type


def shard(name):
    return AgentId(name, "default")


async def box(wired, name, *types, runner="", **settings):
    """A started machine whose types subscribe to ``INDEX``. By default it has one, of its own name."""
    runtime = wired.make(instance_id=name, **settings)
    internals_of(runtime).set_runner(runner)
    for agent_type in types or [name]:
        await Shard.register(runtime, agent_type, Shard)
        await runtime.add_subscription(TypeSubscription(INDEX.type, agent_type))
    await runtime.start()
    await asyncio.sleep(0.2)  # for its record to spread
    return runtime


async def switch_off(wired, runtime, witness, fate="died"):
    """Kill or stop a machine, and wait until the witness has noticed."""
    peers = joined_peers(witness)
    if fate == "died":
        wired.kill(runtime)
    else:
        await runtime.stop()
    await eventually(lambda: joined_peers(witness) < peers)


async def missed_by(runtime):
    hosts = await internals_of(runtime).absent_hosts()
    return [(host.instance_id, *host.agent_types, *host.instances, host.fate) for host in hosts]


@contextmanager
def taking(seconds, within_s=0.3):
    loop = asyncio.get_running_loop()
    began_s = loop.time()
    yield
    assert loop.time() - began_s == pytest.approx(seconds, abs=within_s)
