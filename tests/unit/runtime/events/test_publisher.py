"""Events on a faulty network: unfinished ones go to their agents' next homes, a limited number of times."""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest
from autogen_core import MessageContext, RoutedAgent, TopicId, TypeSubscription, message_handler
from msgspec.structs import replace

from tests.support.agents import Patient
from tests.support.clusters import eventually, instance_of, node_of, within
from tests.support.internals import lifecycle_of, registry_of
from tests.support.messages import Text
from tests.twins.clock import block_loop
from tests.unit.runtime.by_hand import ByHand
from tests.unit.runtime.wired import WiredCluster
from zmqagents import DeadLetter, MsgpackSerializer, ZmqAgentRuntime
from zmqagents.errors import StateError
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.bounds import MAX_EVENT_HOPS
from zmqagents.protocol.wire.codec import decode_envelope
from zmqagents.runtime.events.publisher import BURST, UNBATCHED

NEWS = TopicId("news", "default")


class Noting(RoutedAgent):
    """Writes down the ids of the messages that reach it."""

    def __init__(self) -> None:
        super().__init__("notes")
        self.ids: list[str] = []

    @message_handler
    async def on_text(self, message: Text, ctx: MessageContext) -> None:
        self.ids.append(ctx.message_id)


class Cancelling(RoutedAgent):
    """Cancels the token of each message."""

    def __init__(self) -> None:
        super().__init__("cancels")
        self.seen: list[object] = []

    @message_handler
    async def on_text(self, message: Text, ctx: MessageContext) -> None:
        token = ctx.cancellation_token
        self.seen.append(token.is_cancelled())
        token.add_callback(lambda: self.seen.append("called back"))
        token.cancel()
        self.seen.append(token.is_cancelled())


async def subscribed(host: ZmqAgentRuntime, publisher: ZmqAgentRuntime, agent_type: str) -> None:
    await host.add_subscription(TypeSubscription("news", agent_type))
    await eventually(lambda: agent_type in node_of(publisher).directory.agent_types("news"))


def event(hops: int, *recipients: str) -> f.Event:
    return f.Event(
        "news", "default", "m1", None, list(recipients), "Text", "application/json", hops, None, b'{"content":""}'
    )


async def test_unfinished_event_of_a_lost_process_goes_to_the_agents_next_home_with_its_id(wired: WiredCluster) -> None:
    first, publisher = await wired.pair(Patient)
    await subscribed(first, publisher, "patient")
    await within(publisher.publish_message(Text("hi"), NEWS, message_id="m1"))
    await eventually(lambda: "patient/default" in registry_of(first).catalog.instances)
    second = wired.make()
    await Noting.register(second, "patient", Noting)
    await second.add_subscription(TypeSubscription("news", "patient"))
    await within(second.start())
    await eventually(lambda: node_of(publisher).directory.process_count("patient") == 2)
    wired.kill(first)
    await eventually(lambda: "patient/default" in registry_of(second).catalog.instances)
    noting: Noting = instance_of(second, "patient/default")
    await eventually(lambda: noting.ids == ["m1"])
    await within(publisher.stop_when_idle())


async def test_unfinished_event_that_has_no_next_home_is_a_dead_letter(wired: WiredCluster) -> None:
    letters: list[DeadLetter] = []
    host, publisher = await wired.pair(Patient, on_dead_letter=letters.append, discovery_timeout_s=0.2)
    await subscribed(host, publisher, "patient")
    await within(publisher.publish_message(Text("hi"), NEWS, message_id="m1"))
    await eventually(lambda: "patient/default" in registry_of(host).catalog.instances)
    wired.kill(host)
    await eventually(lambda: letters)
    assert letters == [
        DeadLetter("patient/default", "news/default", "m1", "Text", "no process has hosted its type for 0.2 s")
    ]


async def test_event_for_an_agent_hosted_elsewhere_is_forwarded(
    wired: WiredCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    host, other = await wired.pair(Noting)
    third = await wired.host()
    ByHand(other, third, monkeypatch).feed(event(0, "noting/default"))
    await eventually(lambda: "noting/default" in registry_of(host).catalog.instances)
    noting: Noting = instance_of(host, "noting/default")
    await eventually(lambda: noting.ids == ["m1"])


async def test_event_forwarded_too_often_is_a_dead_letter(wired: WiredCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    letters: list[DeadLetter] = []
    host, other = await wired.pair(Noting, on_dead_letter=letters.append)
    ByHand(other, host, monkeypatch).feed(event(MAX_EVENT_HOPS, "noting/default"))
    assert [letter.reason.partition(":")[0] for letter in letters] == ["it was forwarded too often"]
    assert "noting/default" not in registry_of(host).catalog.instances


async def test_event_that_cannot_be_read_is_a_dead_letter_of_its_receiver(
    wired: WiredCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    letters: list[DeadLetter] = []
    host, other = await wired.pair(Noting, on_dead_letter=letters.append)
    by_hand = ByHand(host, other, monkeypatch)
    by_hand.feed(replace(event(0, "noting/default"), payload=b"{"))
    by_hand.feed(replace(event(0, "noting/default", "noting/default"), payload=b"{"))
    await eventually(lambda: len(letters) >= 3)
    assert [(letter.recipient, letter.message_id) for letter in letters] == [("noting/default", "m1")] * 3
    assert all("can't be read" in letter.reason for letter in letters)


async def test_any_factory_error_is_reported_at_once_without_a_store(wired: WiredCluster) -> None:
    tried: list[None] = []

    def factory() -> Noting:
        tried.append(None)
        raise StateError("another agent's state was not kept")

    host = wired.make(ignore_unhandled_exceptions=False)
    await host.register_factory("noting", factory)
    await host.add_subscription(TypeSubscription("news", "noting"))
    await within(host.start())
    await within(host.publish_message(Text("hi"), NEWS))
    with pytest.raises(StateError, match="another agent's"):
        await within(host.stop_when_idle())
    assert len(tried) == 1


async def test_publisher_learns_that_a_subscriber_uses_another_content_type(wired: WiredCluster) -> None:
    host, publisher = await wired.pair(Noting)
    await subscribed(host, publisher, "noting")
    running = lifecycle_of(publisher).joined
    assert running is not None
    recipients = running.publisher._recipients
    for _ in range(2):  # the first one finds out where the agent is
        await within(publisher.publish_message(Text("hi"), NEWS))
        await eventually(lambda: not node_of(publisher).unfinished_events)
    assert recipients.known(NEWS, None) is not None
    host.add_message_serializer(MsgpackSerializer(Text))
    await eventually(lambda: recipients.known(NEWS, None) is None)


async def test_custom_subscription_misses_only_the_events_for_which_its_owner_does_not_respond(wired, caplog):
    class Custom(TypeSubscription):
        def is_match(self, topic_id):
            return topic_id == NEWS

    owner, publisher = await wired.pair(Noting, call_timeout_s=0.1, zmtp_heartbeat_s=10.0)
    await owner.add_subscription(Custom("news", "noting"))
    await eventually(lambda: node_of(publisher).directory.opaque_owners)
    wired.hub.freeze(node_of(owner).node_id)
    await within(publisher.publish_message(Text("hi"), NEWS, message_id="missed"))
    assert "could not be asked for its subscriptions" in caplog.text

    wired.hub.thaw(node_of(owner).node_id)
    await within(publisher.publish_message(Text("hi"), NEWS, message_id="received"))
    await eventually(lambda: not node_of(publisher).unfinished_events)
    assert instance_of(owner, "noting/default").ids == ["received"]


async def test_handler_of_an_event_can_cancel_its_token(wired: WiredCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    host, other = await wired.pair(Cancelling)
    ByHand(host, other, monkeypatch).feed(event(0, "cancelling/default"))
    await eventually(lambda: "cancelling/default" in registry_of(host).catalog.instances)
    agent: Cancelling = instance_of(host, "cancelling/default")
    await eventually(lambda: agent.seen == [False, "called back", True])


async def test_event_for_thousands_of_agents_of_one_process_reaches_each_once(wired: WiredCluster) -> None:
    host = wired.make()
    for number in range(300):
        await Noting.register(host, f"noting{number}", Noting)
        await host.add_subscription(TypeSubscription("news", f"noting{number}"))
    await within(host.start())
    publisher = await wired.host()
    await within(publisher.publish_message(Text("hi"), NEWS))
    await within(publisher.stop_when_idle())
    assert len(registry_of(host).catalog.instances) == 300
    assert all(len(noting.ids) == 1 for noting in registry_of(host).catalog.instances.values())  # type: ignore[attr-defined]


async def test_publisher_waits_for_a_stalled_receiver_and_its_events_arrive_in_order(
    wired: WiredCluster,
) -> None:
    host, publisher = await wired.pair(Noting)
    await subscribed(host, publisher, "noting")
    wired.hub.cut(node_of(host).node_id, node_of(publisher).node_id)
    publishing = asyncio.gather(
        *(publisher.publish_message(Text("hi"), NEWS, message_id=str(number)) for number in range(2_000))
    )
    await eventually(lambda: node_of(publisher)._state.peers[node_of(host).node_id].path is None)
    wired.hub.heal(node_of(host).node_id, node_of(publisher).node_id)
    await within(publishing)
    await within(publisher.stop_when_idle())
    noting: Noting = instance_of(host, "noting/default")
    assert noting.ids == [str(number) for number in range(2_000)]


async def test_publisher_resumes_when_the_last_receiver_has_capacity_and_the_others_already_have_the_event(
    wired: WiredCluster,
) -> None:
    standing, publisher = await wired.pair(Noting)
    await subscribed(standing, publisher, "noting")
    other = await wired.host(Patient)
    await subscribed(other, publisher, "patient")
    wired.hub.cut(node_of(standing).node_id, node_of(publisher).node_id)
    publishing = [asyncio.ensure_future(publisher.publish_message(Text("hi"), NEWS)) for _ in range(2_000)]
    await eventually(lambda: node_of(other)._state.peers[node_of(publisher).node_id].link._delivered >= 2_000)
    assert not publishing[-1].done()
    wired.hub.heal(node_of(standing).node_id, node_of(publisher).node_id)
    await within(asyncio.gather(*publishing))


async def test_publisher_that_never_pauses_yields_to_other_tasks(wired: WiredCluster) -> None:
    host, publisher = await wired.pair(Noting)
    await subscribed(host, publisher, "noting")
    await within(publisher.publish_message(Text("hi"), NEWS))
    turns = 0

    async def take_turns() -> None:
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    other = asyncio.ensure_future(take_turns())
    for _ in range(4 * BURST):
        await publisher.publish_message(Text("hi"), NEWS)
    other.cancel()
    assert turns >= 4


@pytest.mark.parametrize(
    ("pause_s", "counts", "at_once"),
    [
        (0.003, [10, 10, 1], [UNBATCHED, 10, 1]),
        (0.1, [50, 50, 1, 1, 1], [UNBATCHED, 0, 0, 0, 1]),
        (1, [50, 1], [UNBATCHED, 1]),
    ],
)
async def test_first_events_after_a_pause_leave_before_the_script_blocks(wired, pause_s, counts, at_once):
    host, publisher = await wired.pair(Noting)
    await subscribed(host, publisher, "noting")
    await publisher.publish_message(Text("the first also announces its class"), NEWS)
    await asyncio.sleep(1)
    transport = lifecycle_of(publisher).running.driver._transport

    def send_slowly(path, parts, send=transport.send):
        block_loop(0.003)  # which is no pause of the script
        return send(path, parts)

    for count, expected in zip(counts, at_once, strict=True):
        with mock.patch.object(transport, "send", wraps=send_slowly) as send:
            for _ in range(count):
                await publisher.publish_message(Text("hi"), NEWS)
        batches = [decode_envelope(call.args[1]).frames for call in send.call_args_list]
        assert sum(isinstance(frames[-1], f.Event) for frames in batches) == expected
        block_loop(pause_s)
    await eventually(lambda: len(registry_of(host).catalog.instances["noting/default"].ids) == 1 + sum(counts))
