"""Calls that their agent has no handler for."""

from __future__ import annotations

import pytest
from autogen_core import DefaultTopicId, MessageContext, RoutedAgent, default_subscription, event

from tests.support.agents import Echo, agent
from tests.support.clusters import Cluster, eventually, within
from tests.support.messages import Number, Text

pytestmark = pytest.mark.integration


@default_subscription
class Listener(RoutedAgent):
    """Handles events with a Text, and no calls."""

    def __init__(self) -> None:
        super().__init__("listens")
        self.heard = 0

    @event
    async def on_text(self, message: Text, ctx: MessageContext) -> None:
        self.heard += 1


async def test_unhandled_calls_are_logged_once_per_agent_type_and_message_type(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    host, caller = await cluster.pair(Echo, Listener)
    for runtime in (host, caller):
        for key in ("a", "b"):
            assert await within(runtime.send_message(Number(1), agent("echo", key))) is None
    assert await within(caller.send_message(Text("hi"), agent("listener"))) is None
    told = [text.partition(": ")[0] for text in caplog.messages if "no handler" in text]
    assert told == [
        "Agents of type 'echo' have no handler for calls with a Number",
        "Agents of type 'listener' have no handler for calls with a Text",
    ]


async def test_unhandled_events_of_a_topic_are_not_logged(cluster: Cluster, caplog: pytest.LogCaptureFixture) -> None:
    host = await cluster.host(Listener)
    await host.publish_message(Number(1), DefaultTopicId())
    await host.publish_message(Text("hi"), DefaultTopicId())
    listener = await host.try_get_underlying_agent_instance(agent("listener"), Listener)
    await eventually(lambda: listener.heard == 1)
    assert "no handler" not in caplog.text
