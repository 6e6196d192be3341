"""Statistics and logs of a chat workload: readers leave, calls time out, and users write anything."""

import asyncio
import logging

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, TypeSubscription, event, rpc

from tests.support.clusters import eventually, within
from tests.support.internals import registry_of
from tests.support.messages import Text
from zmqagents import CallTimeoutError, send_part
from zmqagents.admin.monitor import ClusterMonitor

pytestmark = pytest.mark.integration


class Chat(RoutedAgent):
    def __init__(self):
        super().__init__("Streams one part, and never finishes.")

    @rpc
    async def on_question(self, message: Text, ctx: MessageContext) -> None:
        await send_part(message)
        await asyncio.Event().wait()

    @event
    async def on_news(self, message: Text, ctx: MessageContext) -> None:
        raise ValueError(message.content)


@pytest.mark.parametrize("is_local", [True, False])
async def test_timeout_is_a_failure_and_a_reader_who_leaves_is_not(cluster, is_local):
    host, viewer = await cluster.host(Chat), await cluster.host()
    caller = host if is_local else viewer
    async with caller.stream(Text("hi"), AgentId("chat", "a"), timeout_s=600) as parts:
        await within(anext(parts))
    with pytest.raises(CallTimeoutError):
        await within(caller.send_message(Text("hi"), AgentId("chat", "a"), timeout_s=1))
    await eventually(registry_of(host).counts.handled.is_idle)
    [chat] = (await ClusterMonitor(viewer).poll()).types
    assert (chat.traffic.handled, chat.traffic.cancelled, chat.traffic.failed) == (2, 1, 1)


async def test_text_of_a_user_neither_forges_a_log_line_nor_controls_the_terminal(cluster, caplog):
    text = "100%s\x1b[2J\nCRITICAL forged"
    caplog.set_level(logging.DEBUG)
    host = await cluster.host(Chat)
    await host.add_subscription(TypeSubscription("news", "chat"))
    await host.publish_message(Text(text), TopicId("news", text))
    await eventually(lambda: "ValueError: 100%s" in caplog.text)
    assert "\x1b" not in caplog.text
    assert "\nCRITICAL" not in caplog.text
