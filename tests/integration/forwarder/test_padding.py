"""What a forwarder sees of the lengths of streamed tokens."""

import asyncio

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.support.clusters import new_cluster, node_of, within
from tests.support.forwarders import new_lab
from tests.support.unreachable import dead_end
from zmqagents import send_part
from zmqagents.forwarder import Forwarder
from zmqagents.keys import forwarder_key, make_key

pytestmark = pytest.mark.integration

TOKENS = ["x" * length for length in range(1, 30, 3)]


class Talker(RoutedAgent):
    """Sends each token when the last has been read, so that each is a message."""

    has_read: asyncio.Queue

    def __init__(self):
        super().__init__("talks")

    @rpc
    async def talk(self, message: str, ctx: MessageContext) -> str:
        for token in TOKENS:
            await send_part(token)
            await self.has_read.get()
        return ""


async def read_call(caller, talker):
    async with caller.stream("", talker) as parts:
        async for part in parts:
            yield part


async def read_job(caller, talker):
    job = await caller.submit("", talker)
    async for part in job.parts():
        yield part.message


async def sizes_of_tokens(read, monkeypatch, *, scheme, forwarder_key, **settings):
    """For each token, the sizes of the messages that the forwarder got from the worker since the last token."""
    carried, sizes, tokens = [], [], []
    relay = Forwarder.on_message

    def watch(self, node_id, parts):
        carried.append((node_id, sum(map(len, parts))))
        relay(self, node_id, parts)

    async def listen(worker, caller):
        async for token in read(caller, AgentId("talker", "a")):
            tokens.append(token)
            sizes.append({size for sender, size in carried if sender == node_of(worker).node_id})
            carried.clear()
            Talker.has_read.put_nowait(None)

    monkeypatch.setattr(Forwarder, "on_message", watch)
    monkeypatch.setattr(Talker, "has_read", asyncio.Queue(), raising=False)
    async with new_lab() as lab, new_cluster() as cluster:
        forwarder = await lab.forwarder(cluster=cluster.name, cluster_key=forwarder_key, drain_s=0)
        with dead_end() as nowhere:
            url = forwarder.endpoints[0].replace("tcp", scheme)
            worker, caller = await cluster.pair(Talker, seeds=[], broker_url=url, advertise=nowhere, **settings)
            await within(listen(worker, caller))
    assert tokens == TOKENS
    return sizes


@pytest.mark.parametrize("read", [read_call, read_job])
@pytest.mark.parametrize("scheme", ["sealed", "tcp"])  # at tcp://, the sizes are those that CURVE shows to the network
async def test_all_tokens_have_one_size_under_a_cluster_key(read, scheme, monkeypatch, tmp_path):
    key = make_key()
    own_key = forwarder_key(key, "any") if scheme == "sealed" else key
    settings = {"cluster_key": key, "state": f"sqlite:///{tmp_path}/state.db"}
    sizes = await sizes_of_tokens(read, monkeypatch, scheme=scheme, forwarder_key=own_key, **settings)
    sealing_bytes = 83 if scheme == "sealed" else 0  # the clear bytes, the array of parts, and the tag
    assert 512 + sealing_bytes in set.intersection(*sizes)


async def test_nothing_is_padded_without_a_cluster_key(monkeypatch):
    sizes = await sizes_of_tokens(read_call, monkeypatch, scheme="tcp", forwarder_key=None)
    assert 512 not in set.intersection(*sizes)
