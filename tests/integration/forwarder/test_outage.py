"""Events between runtimes whose only forwarder is killed, and started again."""

from __future__ import annotations

import asyncio

import pytest
from autogen_core import MessageContext, RoutedAgent, TopicId, TypePrefixSubscription, event

from tests.support.clusters import eventually, new_cluster, within
from tests.support.forwarders import new_lab
from tests.support.unreachable import dead_end
from zmqagents import BackpressureError, DeadLetter, ZmqAgentRuntime

pytestmark = pytest.mark.integration


async def test_events_wait_for_their_forwarder_until_the_send_timeout() -> None:
    arrived: dict[str, list[int]] = {"patient": [], "stopping": [], "hasty": []}
    letters: list[DeadLetter] = []

    class Billing(RoutedAgent):
        def __init__(self) -> None:
            super().__init__("Notes the orders")

        @event
        async def on_order(self, message: int, ctx: MessageContext) -> None:
            arrived[self.id.key].append(message)

    with dead_end() as nowhere:
        async with new_lab() as lab, new_cluster(lab.name) as cluster:
            forwarder = await lab.program()

            async def start(*classes: type[RoutedAgent], send_timeout_s: float = 60) -> ZmqAgentRuntime:
                return await cluster.host(
                    *classes,
                    seeds=[],
                    broker_url=forwarder.endpoint,
                    advertise=nowhere,
                    discovery_timeout_s=0,
                    drain_timeout_s=60,
                    send_timeout_s=send_timeout_s,
                    on_dead_letter=letters.append,
                )

            worker = await start(Billing)
            await worker.add_subscription(TypePrefixSubscription("order", "billing"))
            shops = {"patient": await start(), "stopping": await start(), "hasty": await start(send_timeout_s=1)}
            await within(asyncio.gather(*(shop.wait_for_agents("billing") for shop in shops.values())))

            forwarder.kill()
            await forwarder.end()
            for name, shop in shops.items():
                await shop.publish_message(1, TopicId("orders", name))
            stopped = asyncio.ensure_future(shops["stopping"].stop())
            await eventually(lambda: not any(shop.peers() for shop in shops.values()) and letters)
            await shops["patient"].publish_message(2, TopicId("orders", "patient"))
            with pytest.raises(BackpressureError, match="only through a forwarder"):
                await shops["hasty"].publish_message(2, TopicId("orders", "hasty"))

            await lab.program(bind=forwarder.endpoint)
            await within(stopped)
            await within(shops["hasty"].wait_for_agents("billing"))
            for name in ("patient", "hasty"):
                await shops[name].publish_message(3, TopicId("orders", name))
            await eventually(lambda: 3 in arrived["patient"] and 3 in arrived["hasty"])
    assert arrived == {"patient": [1, 2, 3], "stopping": [1], "hasty": [3]}
    assert [letter.recipient for letter in letters] == ["billing/hasty"]
