"""A new type or agent doesn't repeat the work for earlier ones. These tests count calls; tools/bench has the times."""

import inspect
from unittest import mock

from autogen_core import AgentId, TopicId, TypeSubscription

from tests.support.agents import Counter
from tests.support.clusters import eventually, node_of
from tests.support.messages import Number
from zmqagents.protocol.wire import records
from zmqagents.runtime.cluster import presence
from zmqagents.runtime.events.recipients import RecipientFinder


def counting(owner, name):
    return mock.patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


async def register_and_call(host, *names):
    for name in names:
        await Counter.register(host, name, Counter)
    await host.send_message(Number(1), AgentId(names[-1], "default"))


async def test_registration_examines_and_encodes_each_class_once(wired):
    host = await wired.host()
    await register_and_call(host, *(f"earlier{number}" for number in range(50)))
    with counting(presence, "hosted_type") as examined, counting(records, "_trimmed") as encoded:
        await register_and_call(host, "new")
    assert 0 < examined.call_count < 5
    assert 0 < encoded.call_count < 25


async def test_types_of_one_class_keep_their_own_placements(wired):
    host = await wired.host(placements={"second": "round_robin"})
    await register_and_call(host, "first", "second", "third")
    policies = {name: hosted.policy for name, hosted in node_of(host).record.types.items()}
    assert policies == {"first": "by_key", "second": "round_robin", "third": "by_key"}


async def test_signature_of_a_factory_is_read_only_for_its_first_agent(wired):
    host = await wired.host()
    await register_and_call(host, "counter")
    with counting(inspect, "signature") as read:
        await host.send_message(Number(1), AgentId("counter", "new"))
    assert read.call_count == 0


async def test_new_agent_leaves_the_cached_recipients_of_a_topic_valid(wired):
    host, publisher = await wired.pair(Counter)
    await host.add_subscription(TypeSubscription("news", "counter"))
    await eventually(lambda: node_of(publisher).directory.agent_types("news"))
    await publisher.send_message(Number(1), AgentId("counter", "all"))
    with counting(RecipientFinder, "locate") as searched:
        for key in "abc":
            await publisher.publish_message(Number(1), TopicId("news", "all"))
            await publisher.send_message(Number(1), AgentId("counter", key))
    assert searched.call_count == 1
