"""Durable events wait for a subscriber that has no store of its own."""

import asyncio

import pytest
from autogen_core import MessageContext, RoutedAgent, TopicId, TypeSubscription, event

from tests.support.clusters import eventually
from tests.twins.records import MemoryRecordStore

FILES = TopicId("files", "default")
GONE_S = 10  # by then no routing table has the subscription

indexed = []


class Indexer(RoutedAgent):
    def __init__(self):
        super().__init__("Indexes files")

    @event
    async def on_file(self, message: str, ctx: MessageContext) -> None:
        indexed.append(message)


@pytest.fixture(autouse=True)
def _reset():
    indexed.clear()


@pytest.fixture
def start_box(wired, data):
    return lambda **settings: wired.host(state=MemoryRecordStore(data), **settings)


@pytest.fixture
def start_indexer(wired):
    async def start(topic="files"):
        runtime = wired.make()
        await Indexer.register(runtime, "indexer", Indexer)
        await runtime.add_subscription(TypeSubscription(topic, "indexer", id="own"))
        await runtime.start()
        return runtime

    return start


async def publish(runtime, *names):
    await asyncio.sleep(GONE_S)
    for name in names:
        await runtime.publish_message(name, FILES, durable=True)


@pytest.mark.parametrize("end", ["stop", "kill"])
@pytest.mark.parametrize("publisher", ["box", "another with the store", "one without a store"])
async def test_events_wait_in_order(wired, start_box, start_indexer, end, publisher):
    box = await start_box()
    indexer = await start_indexer()
    await box.wait_for_agents("indexer")
    if end == "stop":
        await indexer.stop()
    else:
        wired.kill(indexer)
    await asyncio.sleep(GONE_S)
    if publisher != "box":
        box = await (wired.host() if publisher == "one without a store" else start_box())
    await publish(box, "a", "b", "c")
    await start_indexer()
    await eventually(lambda: indexed == ["a", "b", "c"])


async def test_subscription_outlasts_every_process(wired, start_box, start_indexer):
    box = await start_box()
    indexer = await start_indexer()
    await asyncio.sleep(1)
    wired.kill(box)
    await box.stop()
    await indexer.stop()
    await publish(await start_box(), "a")
    await start_indexer()
    await eventually(lambda: indexed == ["a"])


async def test_subscriber_that_was_there_before_the_store_is_remembered(start_box, start_indexer):
    indexer = await start_indexer()
    box = await start_box()
    await indexer.stop()
    await box.stop()
    await publish(await start_box(), "a")
    await start_indexer()
    await eventually(lambda: indexed == ["a"])


@pytest.mark.parametrize("how", ["removed", "dropped by a new version", "expired"])
async def test_remembered_subscription_ends(start_box, start_indexer, how):
    box = await start_box(event_retention_s=60)
    indexer = await start_indexer()
    await asyncio.sleep(1)
    if how == "removed":
        await indexer.remove_subscription("own")
    await indexer.stop()
    if how == "dropped by a new version":
        await (await start_indexer("other")).stop()
    await asyncio.sleep(70 if how == "expired" else 0)
    await publish(box, "a")
    await publish(await start_box(event_retention_s=60), "b")
    await start_indexer()
    await asyncio.sleep(GONE_S)
    assert not indexed


async def test_event_becomes_a_dead_letter_if_its_subscriber_stays_away(start_box, start_indexer):
    letters = []
    box = await start_box(event_retention_s=60, on_dead_letter=letters.append)
    indexer = await start_indexer()
    await box.wait_for_agents("indexer")
    await indexer.stop()
    await publish(box, "a")
    await asyncio.sleep(180)
    assert ["event_retention_s" in letter.reason for letter in letters] == [True]
