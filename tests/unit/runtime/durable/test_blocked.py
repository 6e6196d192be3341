"""Durable work that no live host can handle waits for one, in order, as after a rollback."""

import asyncio
from dataclasses import dataclass

import pytest
from autogen_core import AgentId, MessageContext, UnknownPayload, message_handler, type_subscription
from autogen_core.exceptions import CantHandleException

from tests.support.clusters import eventually, within
from tests.twins.records import MemoryRecordStore, RecordData
from tests.unit.runtime.durable.books import BOOK, NOTES, Note, SerialBook
from tests.unit.runtime.durable.test_events import booked, stored
from tests.unit.runtime.durable.workers import started
from zmqagents import JobConflictError, ZmqAgentRuntime, persistent
from zmqagents.errors import StoreError
from zmqagents.runtime.administration.backup import export_records, import_records, parse_record, reminders_of
from zmqagents.runtime.durable.hosts.absent_types import Announcements
from zmqagents.runtime.durable.store import retries
from zmqagents.runtime.schema import queue_of
from zmqagents.runtime.serialization.registry import PayloadRegistry

KINDS = ["event", "job", "reminder"]


@dataclass
class Refund:
    number: int


@type_subscription("notes")
class NewBook(SerialBook):
    @message_handler
    async def on_refund(self, message: Refund, ctx: MessageContext) -> None:
        started.append(message.number)
        self.numbers.append(message.number)


def versioned(version, migrate=lambda state, _: state):
    cls = type_subscription("notes")(type("Versioned", (NewBook,), {}))
    return persistent(version=version, migrate=migrate)(cls)


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr("zmqagents.runtime.durable.housekeeping.UPKEEP_S", 0.05)
    monkeypatch.setattr("zmqagents.runtime.durable.housekeeping.SETTLE_S", 0.01)


@pytest.fixture
def deploy(wired, data):
    running = []

    async def deploy(cls, store=data, **settings):
        """Replace the only host."""
        if running:
            await within(running.pop().close())
        host = wired.make(state=store and MemoryRecordStore(store), **settings)
        await cls.register(host, "book", cls)
        await within(host.start())
        running.append(host)
        return host

    return deploy


async def send(runtime: ZmqAgentRuntime, kind, message):
    if kind == "event":
        await within(runtime.publish_message(message, NOTES, durable=True))
    elif kind == "job":
        await within(runtime.submit(message, BOOK, job_id=str(message.number)))
    else:
        await within(runtime.remind(BOOK, message, in_s=0))
        await asyncio.sleep(0.002)  # reminders are ordered by their due times


def blocked(data):
    return [message for message in stored(data) if message.is_blocked]


@pytest.mark.parametrize("kind", KINDS)
async def test_work_of_a_rolled_back_class_waits_and_delays_no_other(wired, deploy, data, kind, monkeypatch):
    await deploy(NewBook)
    old = await deploy(SerialBook)
    client = await wired.host()
    decode = PayloadRegistry.decode
    with monkeypatch.context() as patch:  # the old release doesn't have the class at all
        patch.setattr(
            PayloadRegistry, "decode", lambda self, name, *rest: decode(self, name.replace("Ref", "?"), *rest)
        )
        for number in range(1, 11):
            await send(client, kind, Refund(number))
        await send(client, kind, Note(0))
        await eventually(lambda: booked(data) == [0] and len(blocked(data)) == 10)
    assert {(one.attempts, "'Refund'" in one.error) for one in blocked(data)} == {(0, True)}
    await eventually(lambda: queue_of("book") not in {record.queue for record in data.records.values()})
    assert old.dead_letters_count == 0
    await deploy(NewBook)
    await eventually(lambda: len(booked(data)) == 11)
    assert booked(data) == list(range(11))


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("obstacle", [versioned(1, None), versioned(3, lambda *_: 1 / 0)], ids=["older", "failing"])
async def test_work_waits_for_a_host_that_can_load_the_state(deploy, data, kind, obstacle, caplog):
    await within((await deploy(versioned(2))).send_message(Note(0), BOOK))
    host = await deploy(obstacle)
    for number in range(1, 6):
        await send(host, kind, Note(number))
    await eventually(lambda: len(blocked(data)) == 5)
    assert {one.attempts for one in blocked(data)} == {0}
    assert caplog.text.count("wait in the store until a host can load") == 1
    await deploy(versioned(3))
    await eventually(lambda: len(started) == 6)
    assert started == list(range(6))


@pytest.mark.parametrize("kind", KINDS)
async def test_blocked_work_is_a_dead_letter_after_the_retention(deploy, data, kind):
    await deploy(NewBook)
    letters = []
    host = await deploy(SerialBook, event_retention_s=0.2, on_dead_letter=letters.append)
    await send(host, kind, Refund(1))
    await eventually(lambda: [one.dead for one in stored(data)] == [True] and letters)
    assert ["event_retention_s" in letter.reason for letter in letters] == [True]


async def test_blocked_jobs_run_before_newer_ones(wired, deploy, data):
    await within((await deploy(versioned(2))).send_message(Note(0), BOOK))
    old = await deploy(versioned(1, None))
    for number in (1, 2):
        await send(old, "job", Note(number))
    await eventually(lambda: len(blocked(data)) == 2)
    await within(old.stop())
    client = await wired.host(state=MemoryRecordStore(data))
    for number in (3, 4):
        await send(client, "job", Note(number))
    await deploy(versioned(2))
    await eventually(lambda: len(started) == 5)
    assert started == list(range(5))


async def test_blocked_job_shows_why_and_can_be_cancelled(deploy, data):
    await deploy(NewBook)
    job = await (await deploy(SerialBook)).submit(Refund(1), BOOK)
    await eventually(lambda: blocked(data))
    status = await job.status()
    assert (status.state, status.attempts, status.last_error[:8], status.due) == ("queued", 0, "blocked:", None)
    assert await within(job.cancel())
    assert (await job.status()).last_error is None
    assert not blocked(data)


async def test_blocked_work_and_announcements_survive_export_and_import(deploy, data):
    await deploy(NewBook)
    host = await deploy(SerialBook)
    for number, kind in enumerate(KINDS):
        await send(host, kind, Refund(number))
        await eventually(lambda: len(blocked(data)) == number + 1)  # noqa: B023
    assert [row.type_name async for row in reminders_of(MemoryRecordStore(data), "")] == ["Refund"]  # exported apart
    copy = RecordData()
    exported = [parse_record(one) async for one in export_records(MemoryRecordStore(data), "")]
    await import_records(MemoryRecordStore(copy), exported)
    await send(await deploy(SerialBook, copy), "job", Refund(3))
    await eventually(lambda: len(blocked(copy)) == 3)
    await deploy(NewBook, copy)
    await eventually(lambda: sorted(booked(copy)) == [0, 1, 3])


async def test_event_waits_for_a_subscriber_without_a_store(wired, deploy, data):
    member = await wired.host(state=MemoryRecordStore(data))
    await deploy(NewBook, None)
    await deploy(SerialBook, None)
    await send(member, "event", Refund(1))
    await eventually(lambda: blocked(data))
    await deploy(NewBook, None)
    await eventually(lambda: started == [1] and not stored(data))


async def test_event_waits_for_a_repair_if_the_lookup_of_its_class_is_rejected(
    wired, deploy, data, monkeypatch, caplog
):
    errors = [StoreError("the row is damaged", is_permanent=True)] * 2
    is_expected = Announcements.is_expected

    async def rejected_at_first(*arguments):
        if errors:
            raise errors.pop()
        return await is_expected(*arguments)

    monkeypatch.setattr(Announcements, "is_expected", rejected_at_first)
    monkeypatch.setattr(retries, "REPAIR_S", 0.05)
    member = await wired.host(state=MemoryRecordStore(data))
    await deploy(NewBook, None)
    await deploy(SerialBook, None)
    await send(member, "event", Refund(1))
    await eventually(lambda: blocked(data))
    assert "waits for a repair of the store" in caplog.text
    await deploy(NewBook, None)
    await eventually(lambda: started == [1] and not stored(data))


async def test_class_that_no_host_has_announced_does_not_wait(deploy, data, caplog):
    host = await deploy(SerialBook)
    await send(host, "event", Refund(1))
    with pytest.raises(CantHandleException, match="'book' accepts this job's Refund"):
        await within((await host.submit(Refund(2), AgentId("book", "2"))).result())
    await eventually(lambda: not any(one.is_pending for one in stored(data)))
    assert caplog.text.count("has announced a handler for 'Refund'") == 1


@pytest.mark.parametrize(
    "first", [b'{"tags":["a","b"]}', b'{"tags":["a","b"],"note":""}', b'{"tags":["b","a"],"note":""}']
)
async def test_home_without_the_class_takes_a_job_again_in_another_form(wired, deploy, first):
    @dataclass
    class Gift:
        tags: frozenset[str]
        note: str = ""

    class Giving(SerialBook):
        @message_handler
        async def on_gift(self, message: Gift, ctx: MessageContext) -> None:
            started.append(message)

    await deploy(Giving)
    caller = await wired.host()
    await caller.submit(UnknownPayload("Gift", "application/json", first), BOOK, job_id="1", in_s=60)
    await deploy(SerialBook)
    job = await caller.submit(Gift(frozenset("ab")), BOOK, job_id="1")
    wrapped = UnknownPayload("Gift", "application/json", b'{"tags":["a","b"],"paper":"red"}')
    for other in (Gift(frozenset("ac")), Gift(frozenset("ab"), "For Ann"), wrapped):
        with pytest.raises(JobConflictError):
            await caller.submit(other, BOOK, job_id="1")
    await deploy(Giving)
    await job.result()
    assert started == [Gift(frozenset("ab"))]
