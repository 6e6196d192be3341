"""No stored event stays under a holder that isn't delivering it, and none is taken from one that is."""

from __future__ import annotations

import asyncio
from itertools import count
from operator import attrgetter
from unittest import mock

import pytest
from msgspec.structs import replace

from tests.support.clusters import eventually, node_of
from tests.support.internals import limit_scheduler
from tests.twins.records import MemoryRecordStore
from tests.unit.runtime.durable.books import NOTES, Book, Desk, Mailer, Note
from tests.unit.runtime.durable.test_events import booked, stored
from tests.unit.runtime.durable.workers import gates, started
from zmqagents import MessageTooLargeError
from zmqagents.runtime.durable.core.message import DurableMessage, Kind
from zmqagents.runtime.durable.events.outbox import Outbox
from zmqagents.runtime.durable.events.records import EventRequest
from zmqagents.runtime.durable.store.storage import MessageStore
from zmqagents.runtime.tasks import Tasks

BOUND_S = 20


@pytest.fixture
async def event(start_host, data):
    """The record of an event that has been deleted again."""
    host = await start_host(Mailer)
    await host.publish_message(Note(1, gate="go"), NOTES, durable=True)
    [record] = stored(data)
    gates["go"].set()
    await host.stop_when_idle()
    started.clear()
    return record


@pytest.mark.parametrize("holder", ["client", "client with the store", "subscriber"])
@pytest.mark.parametrize("subscriber_has_store", [True, False])
async def test_record_that_its_live_holder_lacks_is_delivered(wired, data, event, caplog, holder, subscriber_has_store):
    subscriber = await wired.host(Mailer, state=MemoryRecordStore(data) if subscriber_has_store else None)
    with_store = await wired.host(state=MemoryRecordStore(data))
    holders = {"client": await wired.host(), "client with the store": with_store, "subscriber": subscriber}

    await MessageStore(MemoryRecordStore(data)).put(replace(event, runner=node_of(holders[holder]).node_id))
    await asyncio.sleep(BOUND_S)
    assert (started, stored(data)) == ([1], [])
    assert caplog.text.count("which wasn't delivering it") == 1


async def test_event_of_a_slow_handler_stays_with_its_holder(wired, start_host, data, caplog):
    await start_host(Book)
    publisher = await wired.host()
    await publisher.publish_message(Note(1, gate="go"), NOTES, durable=True)
    before = stored(data)
    await asyncio.sleep(BOUND_S)
    assert stored(data) == before
    gates["go"].set()
    await eventually(lambda: not stored(data))
    assert (started, booked(data), "wasn't delivering" in caplog.text) == ([1], [1], False)


async def test_late_write_of_a_publisher_waits_for_its_earlier_event(wired, start_host, data, event):
    await start_host(Mailer)
    publisher = await wired.host()
    await publisher.publish_message(Note(0, gate="slow"), NOTES, durable=True)
    [first] = stored(data)
    late = replace(event, runner=first.runner, created_us=first.created_us + 1_000, due_ms=first.due_ms + 1)
    await MessageStore(MemoryRecordStore(data)).put(late)
    await asyncio.sleep(BOUND_S)
    assert started == [0]
    gates["slow"].set()
    await asyncio.sleep(BOUND_S)
    assert (started, stored(data)) == ([0, 1], [])


@pytest.mark.parametrize("reader", ["home", "leader"])
async def test_events_that_are_released_between_two_pages_stay_in_order(wired, start_host, data, monkeypatch, reader):
    limit_scheduler(monkeypatch, page_size=2)
    host = await start_host(Mailer)
    for number in range(6):
        await host.publish_message(Note(number, gate="go"), NOTES, durable=True)
        await asyncio.sleep(0.01)
    events = sorted(stored(data), key=attrgetter("rank"))
    gates["go"].set()
    await host.stop_when_idle()
    started.clear()
    holder = node_of(await wired.host()).node_id
    hosts = [await start_host(Mailer) for _ in range(2)]
    view = hosts[0]._lifecycle.running.view
    key = next(
        key
        for key in map("mailer/{}".format, count())
        if (view.home(key) == view.leader("mailer")) == (reader == "home")
    )
    store = MessageStore(MemoryRecordStore(data))
    events = [await store.put(replace(event, agent=key, runner=holder)) for event in events]
    read = MessageStore.pending

    async def release_after_first_page(self, *arguments):
        page = await read(self, *arguments)
        while events and page.messages:
            await store.put(replace(events.pop(0), runner=b""))
        return page

    monkeypatch.setattr(MessageStore, "pending", release_after_first_page)
    await asyncio.sleep(BOUND_S)
    assert started == list(range(6))


@pytest.mark.parametrize("end", [Outbox.finish, Outbox.requeue])
async def test_event_that_is_sent_again_during_its_last_write_is_held_again(end):
    requests = []

    async def ask(_agent, request, _at):
        await gates["store"].wait()
        requests.append(request)

    outbox = Outbox(b"own", mock.Mock(ask=ask), mock.Mock(), Tasks(bool))
    message = DurableMessage(Kind.EVENT, "book/1", "token", "Note", 1, 1)
    end(outbox, outbox.hold("token", message, None))
    await asyncio.sleep(0)
    held = outbox.hold("token", message, None)
    gates["store"].set()
    await held.writing
    assert outbox.is_delivering("token", "book/1")
    assert (requests[-1], held.message.runner) == (EventRequest(put=held.message), b"own")


async def test_event_that_is_too_large_holds_up_none_of_those_that_wait_for_a_host(wired, start_host, data):
    await start_host(Desk)
    book, publisher = await start_host(Book), await wired.host(max_message_bytes=100_000)
    await publisher.publish_message(Note(1, gate="go"), NOTES, durable=True)
    await eventually(lambda: started)
    await book.stop()
    with pytest.raises(MessageTooLargeError):
        await publisher.publish_message(Note(2, desk_gate="x" * 70_000), NOTES, durable=True)
    await publisher.publish_message(Note(3), NOTES, durable=True)
    gates["go"].set()
    await start_host(Book)
    await eventually(lambda: not stored(data))
    assert booked(data) == [1, 3]
