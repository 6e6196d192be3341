"""A registration costs the same however many there are, and benchmarks/README.md says how much that is."""

import asyncio
import cProfile
import uuid
from contextlib import contextmanager
from types import SimpleNamespace
from unittest import mock

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, TypeSubscription, rpc

from tests.support.clusters import node_of
from tests.support.effort import soak
from tests.support.limits_page import TEXT, assert_costs_are_stated
from tests.twins.records import MemoryRecordStore, RecordData
from tests.twins.transport import Pipe
from zmqagents.protocol.wire import record_edits, records
from zmqagents.runtime.api.client import internals_of
from zmqagents.runtime.cluster.presence import FULL_BYTES


class Assistant(RoutedAgent):
    def __init__(self):
        super().__init__("Chats")

    @rpc
    async def on_text(self, message: str, ctx: MessageContext) -> str:
        return message


def new_session(agent_type):
    return AgentId(agent_type, str(uuid.uuid4()))


@contextmanager
def counting():
    """Counts the bytes of the records and edits that are encoded, those of all that is sent, and function calls."""
    counts = SimpleNamespace(encoded=0, sent=0, calls=0)
    write = records.write
    put = Pipe.put

    def writing(value):
        encoded = write(value)
        counts.encoded += len(encoded)
        return encoded

    def sending(pipe, parts):
        counts.sent += sum(map(len, parts))
        return put(pipe, parts)

    with (
        mock.patch.object(records, "write", writing),
        mock.patch.object(record_edits, "write", writing),
        mock.patch.object(Pipe, "put", sending),
        cProfile.Profile() as profile,
    ):
        yield counts
    counts.calls = sum(entry.callcount for entry in profile.getstats())


async def register_many(host, count):
    for _ in range(count):
        await Assistant().register_instance(host, new_session("assistant"))
        await host.register_factory(f"type-{uuid.uuid4().hex}", Assistant)
    await asyncio.sleep(1)  # for the work that they leave to the background


async def instance(host, peer):
    session = await Assistant().register_instance(host, new_session("assistant"))
    await internals_of(host).synchronize()  # as the gRPC drop-in does
    assert await peer.send_message("Hello", session) == "Hello"
    await host.forget(session)


async def subscription(host, peer):
    added = TypeSubscription(uuid.uuid4().hex, "assistant")
    await host.add_subscription(added)
    await internals_of(host).synchronize()
    assert node_of(peer).directory.agent_types(added.topic_type) == ("assistant",)
    await host.remove_subscription(added.id)


async def agent_type(host, peer):
    name = f"type-{uuid.uuid4().hex}"
    await Assistant.register(host, name, Assistant)
    await internals_of(host).synchronize()
    assert node_of(peer).directory.hosts(name)


async def cost_of(step, host, peer):
    """What the host and its peer spend on ten steps, each of which is published."""
    for _ in range(2):  # the first edit to a record that has arrived whole divides it into pages
        await step(host, peer)
    with counting() as counts:
        for _ in range(10):
            await step(host, peer)
            await internals_of(host).synchronize()
    return vars(counts)


@pytest.mark.slow
@pytest.mark.parametrize("has_store", [False, True])
async def test_registration_costs_the_same_beside_many_others(wired, has_store):
    data = RecordData()
    host, peer = [await wired.host(state=MemoryRecordStore(data) if has_store else None) for _ in range(2)]
    steps = (instance, subscription, agent_type)
    await register_many(host, 100)
    beside_few = [await cost_of(step, host, peer) for step in steps]
    await register_many(host, 500)
    beside_many = [await cost_of(step, host, peer) for step in steps]
    for step, few, many in zip(steps, beside_few, beside_many, strict=True):
        assert many == pytest.approx(few, rel=0.25), step.__name__


@pytest.mark.slow
@pytest.mark.parametrize("count", [100, 1_000, *soak(10_000)])
async def test_session_costs_what_the_page_says(wired, count):
    host = await wired.host(heartbeat_s=1)
    await Assistant.register(host, "keyed", Assistant)
    for _ in range(count):
        await Assistant().register_instance(host, new_session("assistant"))
    await wired.host(heartbeat_s=1)
    await Assistant().register_instance(host, new_session("assistant"))  # the peer divides the record into pages
    await host.send_message("Hello", new_session("keyed"))
    await asyncio.sleep(1)
    with counting() as with_key:
        await host.send_message("Hello", new_session("keyed"))
        await asyncio.sleep(1)
    with counting() as with_instance:
        await Assistant().register_instance(host, new_session("assistant"))
        await asyncio.sleep(1)
    measured = {
        "`register_instance`, kB encoded": with_instance.encoded / 1_000,
        "`register_instance`, kB sent to a peer": (with_instance.sent - with_key.sent) / 1_000,
        "A new key of a registered type, kB encoded": with_key.encoded / 1_000,
    }
    assert_costs_are_stated(f"Beside {count:,}", measured)
    room = FULL_BYTES * count / len(node_of(host).membership.own_encoded)
    assert room == pytest.approx(30_000, rel=0.15)
    assert "30,000 instances" in TEXT
