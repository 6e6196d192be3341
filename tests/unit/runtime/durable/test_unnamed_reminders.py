"""A worker may set an unnamed periodic reminder at each start."""

import asyncio

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.twins.records import MemoryRecordStore
from tests.twins.store import MemoryStore
from tests.unit.runtime.durable.workers import started
from zmqagents.runtime.durable.reminders import ReminderServer
from zmqagents.runtime.durable.store.storage import body_of

POLLER = AgentId("poller", "1")
RANDOM_NAMES = [f"{number:016x}" for number in range(2)]
"""As 0.13.0 gave them."""


class Poller(RoutedAgent):
    def __init__(self):
        super().__init__("Polls")

    @rpc
    async def on_site(self, message: str, ctx: MessageContext) -> None:
        started.append(message)


@pytest.fixture(params=[MemoryRecordStore, MemoryStore], ids=["records", "rows"])
def start(request, wired, data):
    return lambda: wired.host(Poller, state=request.param(data))


async def names_at(host):
    return [reminder.name for reminder in await host.reminders(POLLER)]


async def test_restarts_neither_add_nor_postpone_it(start):
    names = set()
    for _ in range(5):
        host = await start()
        names.add(await host.remind(POLLER, "shop", in_s=100, every_s=100))
        await asyncio.sleep(50)
        await host.close()
    assert (started, await names_at(await start())) == (["shop", "shop"], list(names))


async def test_first_delay_applies_only_to_the_first_call(start):
    host = await start()
    await host.remind(POLLER, "shop", in_s=30, every_s=100)
    before = await host.reminders(POLLER)
    await host.remind(POLLER, "shop", every_s=100)
    await asyncio.sleep(10)
    assert (started, await host.reminders(POLLER)) == ([], before)


async def test_workers_that_start_together_set_one(start):
    hosts = [await start(), await start()]
    await asyncio.gather(*(host.remind(POLLER, "shop", every_s=100) for host in 2 * hosts))
    await asyncio.sleep(50)
    assert (started, len(await names_at(hosts[0]))) == (["shop"], 1)


async def test_another_period_or_message_is_another_reminder(start):
    host = await start()
    for site, every_s in 2 * [("shop", 100), ("shop", 200), ("blog", 100), ("shop", 2.007)]:
        await host.remind(POLLER, site, in_s=10, every_s=every_s)
    assert sorted(reminder.every_s for reminder in await host.reminders(POLLER)) == [2.007, 100, 100, 200]


async def test_one_time_and_named_reminders_stay_apart(start):
    host = await start()
    for options in ({}, {}, {"every_s": 100, "name": "mine"}, {"every_s": 100}):
        await host.remind(POLLER, "shop", in_s=10, **options)
    assert len(await names_at(host)) == 4


async def test_named_one_still_starts_its_delay_again(start):
    host = await start()
    for _ in range(3):
        await host.remind(POLLER, "shop", in_s=100, every_s=100, name="watchdog")
        await asyncio.sleep(60)
    assert started == []


async def test_it_can_be_set_again_after_it_was_cancelled(start):
    host = await start()
    name = await host.remind(POLLER, "shop", in_s=10, every_s=100)
    assert await host.cancel_reminder(POLLER, name)
    await host.remind(POLLER, "shop", in_s=10, every_s=100)
    assert await names_at(host) == [name]


@pytest.mark.parametrize("count", [1, 2])
async def test_stored_ones_with_random_names_are_kept_and_duplicates_are_reported(start, caplog, count):
    host = await start()
    for name in RANDOM_NAMES[:count]:
        await host.remind(POLLER, "shop", in_s=10, every_s=100, name=name)
    assert await host.remind(POLLER, "shop", every_s=100) == RANDOM_NAMES[0]
    assert await names_at(host) == RANDOM_NAMES[:count]
    assert (f"the reminders {', '.join(RANDOM_NAMES)} of poller/1" in caplog.text) == (count == 2)


@pytest.mark.parametrize("every_s", [None, 200])
async def test_twin_with_another_period_is_refused_if_an_older_home_offers_it(start, monkeypatch, every_s):
    async def regardless_of_period(server, given):
        [listed] = await server._pending(given.agent)
        return {listed.id: body_of(await server._storages[-1].get(listed.key)).message}

    host = await start()
    await host.remind(POLLER, "shop", in_s=10, every_s=every_s, name=RANDOM_NAMES[0])
    monkeypatch.setattr(ReminderServer, "_possible_twins", regardless_of_period)
    await host.remind(POLLER, "shop", in_s=10, every_s=100)
    assert {reminder.every_s for reminder in await host.reminders(POLLER)} == {every_s, 100}
