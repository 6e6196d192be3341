"""Events survive crashes, stops and outages, in order, and change a persisted state once."""

from __future__ import annotations

import asyncio
import json

import pytest
from autogen_core import AgentId, DefaultInterventionHandler

from tests.support import phases
from tests.support.clusters import eventually, node_of, within
from tests.support.internals import lifecycle_of, registry_of
from tests.twins.records import MemoryRecordStore, RecordData
from tests.unit.runtime.durable.books import BOOK, DESK, NOTES, Book, Desk, Mailer, Note, SerialBook
from tests.unit.runtime.durable.workers import gates, started
from zmqagents import MsgpackSerializer, SerializationError, StateError
from zmqagents.runtime.durable.core import transitions as t
from zmqagents.runtime.durable.events.records import event_of
from zmqagents.runtime.durable.store.storage import MessageStore, message_of
from zmqagents.runtime.runtime import internals_of
from zmqagents.runtime.schema import MESSAGE

SUBSCRIBER_RECORDS = ["announced/book/", "announced/book/Note", "subscriptions/book"]


def booked(data, agent=BOOK):
    row = data.rows.get(str(agent))
    return json.loads(row.value)["numbers"] if row and row.value else []


def stored(data):
    return [message_of(record) for key, record in data.records.items() if key.startswith(MESSAGE.prefix)]


def is_settled(data, *runtimes):
    return not stored(data) and not any(node_of(runtime).unfinished_events for runtime in runtimes)


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr("zmqagents.runtime.durable.events.publisher.FLUSH_S", 0.2)
    monkeypatch.setattr("zmqagents.runtime.durable.housekeeping.UPKEEP_S", 0.1)


@pytest.fixture
def crash(wired):
    async def crash(*runtimes):
        for runtime in runtimes:
            wired.kill(runtime)
            if registry_of(runtime).store is not None:
                elsewhere = registry_of(runtime).store._store.data = RecordData()
                elsewhere.is_away = True
        await within(asyncio.gather(*(runtime.stop() for runtime in runtimes)))

    return crash


@pytest.mark.parametrize("handlers", [None, [DefaultInterventionHandler()]], ids=["", "intervened"])
async def test_events_of_answered_calls_survive_every_process(start_host, data, crash, handlers):
    book, desk = await start_host(Book), await start_host(Desk, intervention_handlers=handlers)
    for number in range(20):
        await within(desk.send_message(Note(number, "model"), DESK))
    await crash(book, desk)
    gates["model"].set()
    await start_host(Book)
    await eventually(lambda: is_settled(data))
    assert booked(data) == list(range(20))


async def test_stored_event_reaches_a_subscriber_without_a_store(wired, start_host, data, crash):
    mailer, desk = await wired.host(Mailer), await start_host(Desk)
    await within(desk.send_message(Note(1, "model"), DESK))
    await crash(mailer, desk)
    started.clear()
    gates["model"].set()
    await start_host(Desk)
    await wired.host(Mailer)
    await eventually(lambda: is_settled(data))
    assert started == [1]


async def test_stored_event_reaches_a_new_host_that_does_not_read_its_content_type(wired, start_host, data, crash):
    mailer, desk = await wired.host(Mailer), await start_host(Desk)
    for runtime in (mailer, desk):
        runtime.add_message_serializer(MsgpackSerializer(Note))
    await asyncio.sleep(1)  # in virtual time, until each knows what the other reads
    await within(desk.send_message(Note(1, "model"), DESK))
    assert [event_of(message).content_type for message in stored(data)] == [MsgpackSerializer(Note).data_content_type]
    await crash(mailer, desk)
    started.clear()
    gates["model"].set()
    (await start_host(Desk)).add_message_serializer(MsgpackSerializer(Note))
    await wired.host(Mailer)
    await eventually(lambda: is_settled(data))
    assert started == [1]


async def test_retried_call_publishes_each_of_its_equal_events_once(wired, start_host, data, crash):
    _, desk, caller = await start_host(Book), await start_host(Desk), await wired.host()
    note = Note(1, desk_gate="model", copies=2)
    first = asyncio.ensure_future(caller.send_message(note, DESK, message_id="order"))
    await eventually(lambda: booked(data) == [1, 1])
    await crash(desk)
    await within(asyncio.gather(first, return_exceptions=True))
    gates["model"].set()
    desk = await start_host(Desk)
    await within(caller.send_message(note, DESK, message_id="order"))
    await eventually(lambda: is_settled(data, desk))
    assert (booked(data, DESK), booked(data)) == ([1], [1, 1])


async def test_equal_events_are_not_taken_for_duplicates(start_host, data):
    host = await start_host(Book, Desk)
    for _ in range(2):
        await within(host.send_message(Note(1), DESK))
        await within(host.publish_message(Note(1), NOTES, message_id="same"))
    await within(host.stop_when_idle())
    assert (booked(data), stored(data)) == ([1] * 4, [])


async def test_durable_event_with_an_id_has_one_effect_until_its_agent_is_forgotten(wired, start_host, data):
    host, publisher = await start_host(Book), await wired.host()
    for number in (1, 1, 2):
        await within(publisher.publish_message(Note(number), NOTES, message_id="same", durable=True))
    await eventually(lambda: is_settled(data, publisher))
    assert booked(data) == [1, 2]
    await within(host.forget(BOOK))
    assert sorted(data.records) == SUBSCRIBER_RECORDS


@pytest.mark.parametrize("how", ["outbox", "durable", "durable without a store"])
async def test_events_wait_in_order_for_a_subscriber_that_the_publisher_never_met(wired, start_host, data, how):
    await within((await start_host(Book)).stop())
    desk = await start_host(Desk)
    publisher = desk if how == "durable" else await wired.host()
    for number in range(40):
        if number == 20:
            await start_host(Book)
        if how == "outbox":
            await within(publisher.send_message(Note(number), DESK))
        else:
            await within(publisher.publish_message(Note(number), NOTES, durable=True))
    await eventually(lambda: is_settled(data, desk, publisher))
    assert (booked(data), desk.dead_letters_count) == (list(range(40)), 0)


async def test_removed_subscription_is_not_stored(start_host, data):
    book = await start_host(Book)
    await eventually(lambda: data.records)
    for identity in list(node_of(book).record.subscriptions):
        await book.remove_subscription(identity)
    await within(book.stop())
    await within((await start_host(Desk)).publish_message(Note(1), NOTES, durable=True))
    assert not stored(data)


async def test_event_that_has_waited_too_long_is_a_dead_letter(start_host, data):
    letters = []
    await within((await start_host(Book)).stop())
    desk = await start_host(Desk, event_retention_s=0.05, on_dead_letter=letters.append)
    await within(desk.publish_message(Note(7), NOTES, durable=True))
    await eventually(lambda: letters)
    assert b'"number":7' in letters[0].payload.replace(b" ", b"")
    assert [(one.dead, "event_retention_s" in one.error) for one in stored(data)] == [(True, True)]


async def test_receipts_expire(start_host, data):
    host = await start_host(Book, event_retention_s=0.05)
    await within(host.publish_message(Note(1), NOTES, durable=True))
    await eventually(lambda: booked(data) and sorted(data.records) == SUBSCRIBER_RECORDS)


async def test_plain_event_for_an_absent_subscriber_is_warned_of_once(wired, caplog):
    book, publisher = await wired.pair(Book, discovery_timeout_s=0.01)
    await within(book.stop())
    await eventually(lambda: not node_of(publisher).directory.agent_types("notes"))
    for number in range(2):
        await within(publisher.publish_message(Note(number), NOTES))
    assert caplog.text.count("agent type 'book' has no host and misses the events") == 1


@pytest.mark.parametrize("handlers", [None, [DefaultInterventionHandler()]], ids=["", "intervened"])
async def test_durable_event_that_cannot_be_stored_is_an_error(wired, start_host, data, handlers):
    with pytest.raises(StateError, match="set `state`"):
        await within((await wired.host(intervention_handlers=handlers)).publish_message(Note(1), NOTES, durable=True))
    host = await start_host(Book, intervention_handlers=handlers)
    with pytest.raises(SerializationError):
        await within(host.publish_message(object(), NOTES, durable=True))
    data.is_away = True
    with pytest.raises(StateError, match="may or may not have been stored"):
        await within(host.publish_message(Note(1), NOTES, durable=True))
    assert not started


async def test_durable_event_whose_handler_raises_can_be_retried(start_host, data, monkeypatch):
    monkeypatch.setattr("zmqagents.runtime.dispatch.failures.EVENT_PAUSES_MS", ())
    host = await start_host(Book)
    await within(host.publish_message(Note(-1), NOTES, message_id="n", durable=True))
    await eventually(lambda: [(one.id, one.dead) for one in stored(data)] == [("n", True)])
    [letter] = stored(data)
    await within(host.stop())
    await MessageStore(MemoryRecordStore(data)).swap(letter, phases.after(letter, t.Retried(), now_ms=0))
    await start_host(Book)
    await eventually(lambda: is_settled(data))
    assert booked(data) == [-1]


async def test_events_wait_in_order_and_unacknowledged_while_the_store_is_down(wired, start_host, data):
    _, publisher = await start_host(Book), await wired.host()
    await within(publisher.send_message(Note(0), BOOK))
    data.is_away = True
    for number in range(1, 30):
        await within(publisher.publish_message(Note(number), NOTES))
        await asyncio.sleep(0.01)
    with pytest.raises(StateError):
        await within(publisher.send_message(Note(0), BOOK))
    assert node_of(publisher).unfinished_events == 29
    data.is_away = False
    await eventually(lambda: is_settled(data, publisher))
    assert booked(data) == list(range(30))


async def test_event_that_corrupts_the_state_is_given_up_alone(wired, start_host, data):
    _, publisher = await start_host(Book), await wired.host()
    for number in (1, 666, 2):
        await within(publisher.publish_message(Note(number), NOTES, message_id=f"n{number}"))
    await eventually(lambda: not node_of(publisher).unfinished_events)
    assert (booked(data), [(one.id, one.dead) for one in stored(data)]) == ([1, 2], [("n666", True)])


@pytest.mark.parametrize("cls", [Book, SerialBook])
@pytest.mark.parametrize("publisher_is", ["the host", "alive", "gone"])
async def test_unfinished_events_go_to_the_next_home_in_order_without_a_store(wired, cls, publisher_is):
    host = await wired.host(cls, drain_timeout_s=0.3)
    publisher = host if publisher_is == "the host" else await wired.host()
    for number in range(10):
        await within(publisher.publish_message(Note(number, "model"), NOTES))
    await eventually(lambda: started)
    if publisher_is == "gone":
        await within(publisher.stop())
    successor = await wired.host(cls)
    await eventually(lambda: len(node_of(host).directory.hosts(cls.__name__.lower())) == 2)
    started.clear()
    await within(host.stop())
    gates["model"].set()
    await eventually(lambda: len(started) >= 10)
    await eventually(internals_of(successor).is_idle)
    state = await within(successor.agent_save_state(AgentId(cls.__name__.lower(), "1")))
    assert (state["numbers"], host.dead_letters_count) == (list(range(10)), 0)


async def test_queued_events_are_passed_on_instead_of_started(wired):
    host = await wired.host(SerialBook, drain_timeout_s=3_600)
    for number in range(4):
        await within(host.publish_message(Note(number, "later" if number else "first"), NOTES))
    await eventually(lambda: started)
    await wired.host(SerialBook)
    await eventually(lambda: len(node_of(host).directory.hosts("serialbook")) == 2)
    stopping = asyncio.ensure_future(host.stop())
    await eventually(lambda: lifecycle_of(host).running.limiter._leaving)
    gates["first"].set()
    await within(stopping)
    gates["later"].set()
    await eventually(lambda: started == [0, 1, 2, 3])
