"""An event whose handler or activation fails is retried if that is safe, or else ends as a dead letter."""

import asyncio

import pytest
from autogen_core import AgentId, MessageContext, message_handler, type_subscription

from tests.support import phases
from tests.support.clusters import eventually, instance_of, node_of, within
from tests.support.internals import lifecycle_of
from tests.twins.records import MemoryRecordStore
from tests.unit.runtime.durable.books import BOOK, DESK, NOTES, Book, Desk, Note, Numbers
from tests.unit.runtime.durable.test_events import booked, is_settled, stored
from tests.unit.runtime.durable.workers import gates, started
from zmqagents import Retry, concurrency, idempotent, persistent
from zmqagents.runtime.durable.core.transitions import Retried
from zmqagents.runtime.durable.store.storage import MessageStore
from zmqagents.state.clock import host_now_us

PAUSES = "zmqagents.runtime.dispatch.failures.EVENT_PAUSES_MS"
ACTIVATION_PAUSES = "zmqagents.runtime.dispatch.failures.INBOX_ACTIVATION_PAUSES_MS"


@type_subscription("notes")
class Flaky(Numbers):
    """Raises in as many attempts as the note's number says."""

    changes_first = False

    @message_handler
    async def on_note(self, message: Note, ctx: MessageContext) -> None:
        started.append(message.number)
        if message.gate:
            await gates[message.gate].wait()
        is_failing = started.count(message.number) <= message.number
        if self.changes_first or not is_failing:
            self.numbers.append(message.number)
        if is_failing:
            raise ConnectionError("the database is down")


@type_subscription("notes")
class Careless(Flaky):
    changes_first = True


@type_subscription("notes")
@concurrency(per_agent=1)
class SerialCareless(Careless):
    pass


@type_subscription("notes")
@persistent(False)
@concurrency(per_agent=1)
class FlakyInMemory(Flaky):
    pass


@type_subscription("notes")
class Idempotent(Flaky):
    @idempotent
    @message_handler
    async def on_note(self, message: Note, ctx: MessageContext) -> None:
        await super().on_note(message, ctx)


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(PAUSES, (10, 10))
    monkeypatch.setattr(ACTIVATION_PAUSES, (10, 10, 10))


@pytest.fixture
def subscribe(wired, data):
    async def subscribe(cls, factory=None, *, has_store=True, **settings):
        host = wired.make(state=MemoryRecordStore(data) if has_store else None, **settings)
        await cls.register(host, "book", factory or cls)
        await within(host.start())
        return host

    return subscribe


def failing(times):
    calls = []

    def factory():
        calls.append(None)
        if len(calls) <= times:
            raise ConnectionError("the database is down")
        return Book()

    return factory


@pytest.mark.parametrize(
    ("how", "cls", "has_store"),
    [
        ("durable", Flaky, True),
        ("durable", Flaky, False),
        ("durable", SerialCareless, True),
        ("outbox", SerialCareless, True),
        ("outbox", Idempotent, True),
        ("outbox", Idempotent, False),
    ],
)
async def test_stored_event_has_one_effect_although_its_handler_raised(
    subscribe, start_host, data, how, cls, has_store
):
    host, desk = await subscribe(cls, has_store=has_store), await start_host(Desk)
    await within(
        desk.send_message(Note(2), DESK) if how == "outbox" else desk.publish_message(Note(2), NOTES, durable=True)
    )
    await eventually(lambda: started == [2, 2, 2] and is_settled(data, host, desk))
    assert ((await host.agent_save_state(BOOK))["numbers"], host.dead_letters_count) == ([2], 0)


def letters(data):
    return [one for one in stored(data) if one.dead]


async def retry_letter(data):
    [letter] = letters(data)
    await MessageStore(MemoryRecordStore(data)).swap(letter, phases.after(letter, Retried(), now_ms=0))


@pytest.mark.parametrize("is_job", [True, False])
@pytest.mark.parametrize(
    ("cls", "has_store"), [(Flaky, True), (Careless, True), (FlakyInMemory, True), (SerialCareless, False)]
)
async def test_outbox_event_runs_once_and_then_waits_for_an_operator(
    subscribe, start_host, data, is_job, cls, has_store
):
    await subscribe(cls, has_store=has_store)
    desk = await start_host(Desk)
    await within((desk.submit if is_job else desk.send_message)(Note(1), DESK))
    await eventually(lambda: letters(data))
    assert (started, letters(data)[0].attempts) == ([1], 1)
    await retry_letter(data)
    await eventually(lambda: started == [1, 1] and not any(one.kind == "event" for one in stored(data)), 60)


async def test_outbox_event_is_a_dead_letter_only_for_the_subscriber_that_raised(start_host, data):
    host = await start_host(Desk, FlakyInMemory, Book)
    await within(host.send_message(Note(9), DESK))
    await eventually(lambda: [one.dead for one in stored(data)] == [True])
    assert (started, booked(data), stored(data)[0].agent) == ([9, 9], [9], "flakyinmemory/1")


async def test_outbox_event_runs_once_although_its_publisher_has_crashed(wired, subscribe, start_host, data):
    await subscribe(FlakyInMemory)
    desk = await start_host(Desk)
    await within(desk.send_message(Note(9, gate="fail"), DESK))
    wired.kill(desk)
    await eventually(lambda: [one.starts for one in stored(data)] == [2], 60)  # the relay has sent it again
    gates["fail"].set()
    await asyncio.sleep(10)
    assert (started, [one.dead for one in stored(data)]) == ([9], [True])


class Replayed(Numbers):
    """Publishes the same event in each of its job's attempts."""

    @message_handler
    async def on_note(self, message: Note, ctx: MessageContext) -> None:
        await self.publish_message(message, NOTES)
        raise TimeoutError


@pytest.mark.parametrize("gate", ["", "after the replays"])
async def test_outbox_event_runs_once_although_its_job_publishes_it_again(start_host, subscribe, data, gate):
    await subscribe(Flaky)
    host = await start_host(Replayed)
    job = await host.submit(Note(1, gate), AgentId("replayed", "1"), retry=Retry(attempts=3))
    with pytest.raises(TimeoutError):
        await job.result()
    gates[gate].set()
    await asyncio.sleep(10)
    assert (started, len(letters(data))) == ([1], 1)
    await retry_letter(data)
    await eventually(lambda: booked(data) == [1], 60)


async def test_durable_event_keeps_its_retries_when_an_operator_retries_it(subscribe, data):
    host = await subscribe(Careless)
    await within(host.publish_message(Note(9), NOTES, durable=True))
    await eventually(lambda: letters(data))
    instance_of(host, "book/1").changes_first = False
    await retry_letter(data)
    await eventually(lambda: len(started) > 1 and letters(data), 60)
    assert started == [9] * 4


async def test_outbox_event_is_a_dead_letter_before_its_publisher_has_committed(subscribe, start_host, data):
    host, desk = await subscribe(Idempotent), await start_host(Desk)
    job = await desk.submit(Note(9, desk_gate="commit"), DESK)
    await eventually(lambda: any(one.dead for one in stored(data)))
    gates["commit"].set()
    await within(job.result())
    [letter] = [one for one in stored(data) if one.kind == "event"]
    assert (started, letter.attempts, "database is down" in letter.error, host.dead_letters_count) == (
        [9] * 3,
        3,
        True,
        1,
    )


async def test_event_is_not_retried_if_its_changes_cannot_be_undone(subscribe, data):
    host = await subscribe(Careless)
    await within(host.publish_message(Note(1), NOTES, durable=True))
    await eventually(lambda: [one.dead for one in stored(data)] == [True])
    assert (started, booked(data)) == ([1], [1])


async def test_plain_event_is_not_retried(subscribe, data):
    host = await subscribe(Flaky)
    await within(host.publish_message(Note(1), NOTES))
    await within(host.stop_when_idle())
    assert (started, stored(data), host.dead_letters_count) == ([1], [], 0)


async def test_pending_retry_delays_neither_later_events_nor_a_stop(subscribe, data, monkeypatch):
    monkeypatch.setattr(PAUSES, (3_600_000,))
    host = await subscribe(SerialCareless, ignore_unhandled_exceptions=False)
    for number in (1, 0):
        await within(host.publish_message(Note(number), NOTES, durable=True))
    await eventually(lambda: booked(data) == [0])
    with pytest.raises(ConnectionError):
        await within(host.stop_when_idle())
    assert [(one.state, one.attempts) for one in stored(data)] == [("queued", 1)]


async def test_failure_during_an_outage_of_the_store_costs_no_attempt(subscribe, data, monkeypatch):
    monkeypatch.setattr(PAUSES, (3_600_000,))
    host = await subscribe(SerialCareless)
    await within(host.publish_message(Note(1, gate="fail"), NOTES, durable=True))
    await eventually(lambda: started)
    data.is_away = True
    gates["fail"].set()
    await eventually(lambda: lifecycle_of(host).running.durable.events._unwritten)
    data.is_away = False
    await eventually(lambda: [(one.attempts, bool(one.error)) for one in stored(data)] == [(0, True)])


@pytest.mark.parametrize("has_store", [True, False])
async def test_events_keep_their_order_while_the_activation_is_retried(wired, subscribe, has_store):
    host, publisher = await subscribe(Book, failing(2), has_store=has_store), await wired.host()
    for number in range(10):
        await within(publisher.publish_message(Note(number), NOTES))
    await eventually(lambda: not node_of(publisher).unfinished_events)
    assert (started, host.dead_letters_count) == (list(range(10)), 0)


@pytest.mark.parametrize("durable", [True, False])
async def test_event_is_a_dead_letter_if_the_activation_keeps_failing(subscribe, data, durable):
    host = await subscribe(Book, failing(100))
    await within(host.publish_message(Note(1), NOTES, durable=durable))
    await eventually(lambda: [one.dead for one in stored(data)] == [True])
    assert "could not be activated: ConnectionError" in stored(data)[0].error


async def test_failed_activation_surfaces_without_waiting_for_its_retries(subscribe, monkeypatch):
    monkeypatch.setattr(ACTIVATION_PAUSES, (10, 3_600_000))
    host = await subscribe(Book, failing(100), has_store=False, ignore_unhandled_exceptions=False)
    await within(host.publish_message(Note(1), NOTES))
    with pytest.raises(ConnectionError):
        await within(host.stop_when_idle())


@pytest.mark.parametrize("skew_s", [86_400, -86_400])
async def test_publisher_without_a_store_uses_the_clock_of_the_store(wired, subscribe, data, monkeypatch, skew_s):
    await subscribe(Book)
    publisher = await wired.host()
    clock = "zmqagents.runtime.durable.store.storage.host_now_us"  # only processes without a store read it there
    monkeypatch.setattr(clock, lambda: host_now_us() + skew_s * 1_000_000)
    before_us = host_now_us()
    await within(publisher.publish_message(Note(1, gate="never"), NOTES, durable=True))
    assert before_us - 60e6 < stored(data)[0].created_us < host_now_us() + 60e6


@type_subscription("notes")
class Dependent(Numbers):
    @message_handler
    async def on_note(self, message: Note, ctx: MessageContext) -> None:
        started.append(message.number)
        await self.send_message(Note(0, copies=0), DESK)
        self.numbers.append(message.number)


async def test_outbox_event_is_not_repeated_during_an_outage_either(subscribe, start_host, data):
    class Clerk(Desk): ...

    host, desk = await subscribe(Dependent, discovery_timeout_s=0.02), await start_host(Desk)
    await within(host.wait_for_agents("desk"))
    await within(desk.stop())
    await within((await start_host(Clerk)).send_message(Note(1), AgentId("clerk", "1")))
    await eventually(lambda: letters(data))
    assert started == [1]


async def test_stored_event_uses_no_attempt_while_a_type_that_it_calls_has_no_host(subscribe, start_host, data):
    host, desk = await subscribe(Dependent, discovery_timeout_s=0.02), await start_host(Desk)
    await within(host.wait_for_agents("desk"))
    await within(desk.stop())
    await within(host.publish_message(Note(1), NOTES, durable=True))
    await eventually(lambda: len(started) > 5)
    await start_host(Desk)
    await eventually(lambda: booked(data) == [1])
    assert host.dead_letters_count == 0
