"""Messages that have waited for a start, or for an intervention handler, leave in their order."""

import asyncio
from collections import Counter
from unittest.mock import Mock

import pytest
from autogen_core import (
    AgentId,
    DefaultInterventionHandler,
    MessageContext,
    RoutedAgent,
    TopicId,
    TypeSubscription,
    message_handler,
)

from tests.support.clusters import eventually, instance_of, node_of
from tests.twins.clock import block_loop
from tests.unit.runtime.wired import delay
from zmqagents import SerializationError
from zmqagents.errors import LocalProtocolError, RegistrationLimitError

JOURNAL = AgentId("journal", "default")
ANN = TopicId("orders", "ann")
BOB = TopicId("orders", "bob")


class Journal(RoutedAgent):
    def __init__(self):
        super().__init__("Keeps the order")
        self.seen = []

    @message_handler
    async def on_entry(self, message: int, ctx: MessageContext) -> None:
        self.seen.append(message)


class AllOrders(TypeSubscription):
    def __init__(self):
        super().__init__("orders", "journal")

    def map_to_agent(self, topic_id):
        return JOURNAL


async def journal_host(wired, subscription=None, **settings):
    host = await wired.host(Journal, **settings)
    await host.add_subscription(subscription or AllOrders())
    await host.get(JOURNAL, lazy=False)
    return host, instance_of(host, str(JOURNAL)).seen


async def test_event_on_a_new_topic_precedes_later_events_and_calls(wired):
    _, seen = await journal_host(wired)
    shop = await wired.host(intervention_handlers=[DefaultInterventionHandler()])
    await shop.publish_message(1, ANN)
    await eventually(lambda: seen)
    await shop.publish_message(2, BOB)
    await shop.publish_message(3, ANN)
    await shop.send_message(4, JOURNAL)
    await shop.stop_when_idle()
    assert seen == [1, 2, 3, 4]


async def test_events_of_a_start_precede_a_call(wired):
    _, seen = await journal_host(wired)
    shop = wired.make()
    shop.start()
    await shop.publish_message(1, ANN)
    await shop.send_message(2, JOURNAL)
    await shop.stop_when_idle()
    assert seen == [1, 2]


async def test_event_that_need_not_wait_follows_those_that_have_just_left_the_queue(wired):
    _, seen = await journal_host(wired, TypeSubscription("orders", "journal"))
    shop = wired.make()
    shop.start()
    await shop.publish_message(1, TopicId("orders", "default"))
    while shop.unprocessed_messages_count:  # the very next turn of the loop matters
        block_loop(0.001)
        await asyncio.sleep(0)
    await shop.publish_message(2, TopicId("orders", "default"))
    await shop.stop_when_idle()
    assert seen == [1, 2]


async def test_owner_that_does_not_respond_is_asked_once(wired, caplog):
    host, _ = await journal_host(wired)
    shop = await wired.host(intervention_handlers=[DefaultInterventionHandler()], call_timeout_s=0.01)
    delay(shop, host, 0.03)
    await shop.publish_message(1, ANN)
    await shop.stop_when_idle()
    assert caplog.text.count("could not be asked for its subscriptions") == 1


async def test_queued_events_take_turns_among_stateless_hosts(wired):
    placements = {"journal": "round_robin"}
    hosts = [await wired.host(Journal, placements=placements) for _ in range(2)]
    await hosts[0].add_subscription(AllOrders())
    shop = await wired.host(intervention_handlers=[DefaultInterventionHandler()])
    for number in range(4):
        await shop.publish_message(number, ANN)
    await shop.stop_when_idle()
    assert Counter(len(instance_of(host, str(JOURNAL)).seen) for host in hosts) == {2: 2}


async def test_invalid_topic_of_a_queued_event_is_raised_by_stop(wired):
    shop = await wired.host(intervention_handlers=[DefaultInterventionHandler()], ignore_unhandled_exceptions=False)
    await shop.publish_message(1, TopicId("orders", "x" * 2_000))
    with pytest.raises(SerializationError, match="the topic source"):
        await shop.stop_when_idle()


async def test_overfull_record_that_stops_a_queued_event_is_raised_by_stop(wired, monkeypatch):
    class Subscribing(DefaultInterventionHandler):
        async def on_publish(self, message, *, message_context):
            await shop.add_subscription(TypeSubscription("orders", "journal"))  # so the event refreshes the record
            return message

    shop = await wired.host(Journal, intervention_handlers=[Subscribing()], ignore_unhandled_exceptions=False)
    node = node_of(shop)
    with monkeypatch.context() as patch:
        patch.setattr(node, "publish_record", Mock(side_effect=LocalProtocolError("the record is too large")))
        await shop.publish_message(1, ANN)
        await eventually(lambda: node.publish_record.called)
    with pytest.raises(RegistrationLimitError, match="no room for all that is registered"):
        await shop.stop_when_idle()
