"""What intervention handlers add to an event, and which of its recipients share their decision."""

import asyncio
from dataclasses import dataclass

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

from tests.support.clusters import eventually
from zmqagents.runtime.dispatch.interventions import SHARED_S
from zmqagents.runtime.events.publisher import BURST

NEWS = TopicId("news", "default")

built, seen, handled = [], [], []


@pytest.fixture(autouse=True)
def _reset():
    for entries in (built, seen, handled):
        entries.clear()


@dataclass
class News:
    number: int


class Counted:
    """A message whose serializer counts what it reads."""


class CountingSerializer:
    data_content_type = "text/plain"
    type_name = "Counted"

    def serialize(self, message):
        return b"counted"

    def deserialize(self, payload):
        built.append(payload)
        return Counted()


class Reader(RoutedAgent):
    def __init__(self):
        super().__init__("Reads")

    @message_handler
    async def on_news(self, message: News, ctx: MessageContext) -> None:
        handled.append(message.number)

    @message_handler
    async def on_wait(self, message: str, ctx: MessageContext) -> None:
        handled.append("began")
        try:
            await asyncio.Future()
        finally:
            handled.append("ended")

    async def on_unhandled_message(self, message, ctx):
        handled.append(message)


class Watcher(DefaultInterventionHandler):
    async def on_publish(self, message, *, message_context):
        seen.append(message)
        return message


async def reading_host(wired, *agent_types, **settings):
    host = await wired.host(**settings)
    host.add_message_serializer(CountingSerializer())
    for agent_type in agent_types:
        await Reader.register(host, agent_type, Reader)
        await host.add_subscription(TypeSubscription(NEWS.type, agent_type))
    return host


async def publisher_for(wired, *agent_types, **settings):
    publisher = await wired.host(**settings)
    publisher.add_message_serializer(CountingSerializer())
    for agent_type in agent_types:
        await publisher.wait_for_agents(agent_type)
    return publisher


async def test_burst_does_not_pile_up_before_the_handlers_of_its_publisher(wired):
    await reading_host(wired, "reader")
    publisher = await publisher_for(wired, "reader", intervention_handlers=[Watcher()])
    most = 0
    for number in range(2 * BURST):
        await publisher.publish_message(News(number), NEWS)
        most = max(most, publisher.unprocessed_messages_count)
    await publisher.stop_when_idle()
    assert most <= BURST
    assert handled == list(range(2 * BURST))


async def test_event_leaves_before_the_handlers_see_the_next(wired):
    await reading_host(wired, "reader")
    publisher = await publisher_for(wired, "reader", intervention_handlers=[Watcher()])
    serializer = CountingSerializer()
    serializer.serialize = lambda message: seen.append("sent") or b"counted"
    publisher.add_message_serializer(serializer)
    first, second = Counted(), Counted()
    await publisher.publish_message(first, NEWS)
    await publisher.publish_message(second, NEWS)
    await publisher.stop_when_idle()
    assert seen == [first, "sent", second, "sent"]


async def test_unchanged_event_is_decoded_once(wired):
    await reading_host(wired, "reader", intervention_handlers=[Watcher()])
    publisher = await publisher_for(wired, "reader")
    await publisher.publish_message(Counted(), NEWS)
    await eventually(lambda: handled)
    assert (len(seen), len(built)) == (1, 1)


async def test_decisions_on_a_burst_share_a_timer_that_releases_them(wired, monkeypatch):
    host = await reading_host(wired, "reader", "other", intervention_handlers=[Watcher()])
    publisher = await publisher_for(wired, "reader", "other")
    loop = asyncio.get_running_loop()
    delays_s = []
    call_later = loop.call_later
    monkeypatch.setattr(
        loop, "call_later", lambda *given, **named: delays_s.append(given[0]) or call_later(*given, **named)
    )
    for number in range(100):
        await publisher.publish_message(News(number), NEWS)
    await eventually(lambda: len(handled) == 200)
    assert len(seen) == 100
    assert sum(SHARED_S <= delay_s < 2 * SHARED_S for delay_s in delays_s) < 50
    decisions = host._registry.interventions.incoming._decisions
    assert decisions
    await eventually(lambda: not decisions)


async def test_cancelled_call_that_has_passed_the_handlers_stops_its_agent(wired):
    await reading_host(wired, "reader", cancel_grace_s=0)
    caller = await publisher_for(wired, "reader", intervention_handlers=[Watcher()])
    call = asyncio.create_task(caller.send_message("wait", AgentId("reader", "default")))
    await eventually(lambda: handled == ["began"])
    call.cancel()
    await eventually(lambda: handled == ["began", "ended"])
