"""An event that fills its receiver's window holds up no small events for other agents."""

from __future__ import annotations

import asyncio

import pytest
from autogen_core import TopicId, TypeSubscription
from msgspec.structs import replace

from tests.support.agents import Counter, Patient, agent
from tests.support.clusters import activated, eventually, instance_of, node_of, within
from tests.support.messages import Number, Text
from zmqagents import BackpressureError
from zmqagents.protocol.wire.records import SMALL_EVENTS

pytestmark = pytest.mark.integration

SLOW, QUICK = TopicId("patient", "default"), TopicId("counter", "default")


async def occupied(cluster, **settings):
    """A host whose agent is handling an event of 33 MiB, that agent, and the publisher."""
    host = await cluster.host(Patient, Counter)
    for topic in (SLOW, QUICK):
        await host.add_subscription(TypeSubscription(topic.type, topic.type))
        await host.get(agent(topic.type), lazy=False)
    publisher, patient = await cluster.host(**settings), instance_of(host, "patient/default")
    await publisher.publish_message(Text("x" * (33 << 20)), SLOW)
    await within(patient.begun.wait())
    return host, patient, publisher


async def test_small_events_pass_large_ones_except_those_for_their_own_agent(cluster):
    host, patient, publisher = await occupied(cluster)
    sizes = []

    async def record(message, ctx):
        sizes.append(len(message.content))

    patient.on_message_impl = record
    waiting = asyncio.gather(*(publisher.publish_message(Text("x" * size), SLOW) for size in (2 << 20, 1)))
    for _ in range(3_000):  # more than the link's window
        await publisher.publish_message(Number(1), QUICK)
    counter = await activated(host, "counter/default")
    await eventually(lambda: counter.total == 3_000)
    assert sizes == []
    patient.go_on.set()
    await within(waiting)
    await eventually(lambda: sizes == [2 << 20, 1])


async def test_receiver_without_the_feature_keeps_a_single_window(cluster):
    host, patient, publisher = await occupied(cluster, send_timeout_s=0.05)
    node = node_of(host)
    node.publish_record(replace(node.record, features=node.record.features - {SMALL_EVENTS}))
    await eventually(lambda: SMALL_EVENTS not in node_of(publisher).membership.get(node.node_id).features)
    with pytest.raises(BackpressureError):
        await publisher.publish_message(Number(1), QUICK)
    patient.go_on.set()
