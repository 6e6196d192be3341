"""Setting a reminder again, declaring a cron schedule, and losing the home during the request."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from dataclasses import dataclass

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, TypeSubscription, event, rpc
from msgspec.structs import replace

from tests.support.clusters import eventually, joined_peers, within
from tests.twins.records import MemoryRecordStore
from tests.twins.store import MemoryStore
from zmqagents import StateError, concurrency
from zmqagents.runtime.durable import reminders
from zmqagents.runtime.durable.core.message import REMINDER_RETRY
from zmqagents.runtime.durable.store.storage import message_of

CLERK = AgentId("clerk", "1")
SESSION = AgentId("session", "1")
HOUR_S = 3_600
POSTPONED_S = 120
YEARLY = "0 2 1 1 *"

calls = []
"""The text and message id of each call of a handler."""
gates = defaultdict(asyncio.Event)


@dataclass
class Note:
    text: str
    failures: int = 0
    is_gated: bool = False
    sets_again: bool = False


class Clerk(RoutedAgent):
    def __init__(self):
        super().__init__("Takes notes")

    @rpc
    async def on_note(self, message: Note, ctx: MessageContext) -> None:
        calls.append((message.text, ctx.message_id))
        if message.sets_again:
            await self.runtime.remind(self.id, Note("next"), in_s=HOUR_S, name="it")
        if message.is_gated:
            await gates[message.text].wait()
        if texts().count(message.text) <= message.failures:
            raise ValueError("not yet")

    async def save_state(self):
        return {"calls": len(calls)}

    async def load_state(self, state):
        pass


@concurrency(per_agent=1)
class Session(Clerk):
    @rpc
    async def on_question(self, message: str, ctx: MessageContext) -> None:
        await self.postpone(AgentId.from_str(message))

    @event
    async def on_news(self, message: str, ctx: MessageContext) -> None:
        await self.postpone(AgentId.from_str(message))

    async def postpone(self, agent):
        await asyncio.sleep(10)
        await self.runtime.remind(agent, Note("later"), in_s=POSTPONED_S, name="it")


def texts():
    return [text for text, _ in calls]


@pytest.fixture(autouse=True)
def _reset(monkeypatch):
    calls.clear()
    gates.clear()
    monkeypatch.setattr("zmqagents.runtime.durable.core.message.REMINDER_RETRY", replace(REMINDER_RETRY, backoff_ms=20))


@pytest.fixture(params=[MemoryRecordStore, MemoryStore], ids=["records", "rows"])
async def host(request, wired, data):
    return await wired.host(Clerk, state=request.param(data))


def stored(data):
    rows = [key for key, row in data.rows.items() if key.startswith("@reminder/") and row.value]
    return [key for key in data.records if key.startswith("message/")] + rows


async def only_the_new_one_is_left(host, data):
    await eventually(lambda: len(stored(data)) == 1)
    [reminder] = await within(host.reminders(CLERK))
    assert (reminder.name, reminder.every_s) == ("it", None)


@pytest.mark.parametrize("every_s", [None, 60])
async def test_handler_that_sets_its_own_reminder_and_raises_is_retried(host, data, every_s):
    await within(host.remind(CLERK, Note("first", failures=2, sets_again=True), every_s=every_s, name="it"))
    await eventually(lambda: len(calls) == 3)
    await only_the_new_one_is_left(host, data)
    assert calls == 3 * calls[:1]


@pytest.mark.parametrize("failures", [0, 1])
async def test_running_occurrence_ends_as_usual_when_it_is_set_again(host, data, failures):
    await within(host.remind(CLERK, Note("first", failures, is_gated=True), every_s=60, name="it"))
    await eventually(lambda: calls)
    await within(host.remind(CLERK, Note("second"), in_s=HOUR_S, name="it"))
    assert [one.name for one in await within(host.reminders(CLERK))] == ["it"]
    gates["first"].set()
    await only_the_new_one_is_left(host, data)
    assert calls == (1 + failures) * calls[:1]


async def test_occurrence_that_is_being_retried_survives(host, data):
    await within(host.remind(CLERK, Note("first", failures=4), name="it"))
    await eventually(lambda: len(calls) == 2)
    await within(host.remind(CLERK, Note("second"), in_s=HOUR_S, name="it"))
    await only_the_new_one_is_left(host, data)
    assert calls == 5 * calls[:1]


async def test_every_due_occurrence_is_delivered_however_often_it_is_set(host, data):
    await within(asyncio.gather(*(host.remind(CLERK, Note(str(number)), name="it") for number in range(8))))
    await eventually(lambda: not stored(data))
    assert sorted(texts()) == list("01234567")


@pytest.mark.parametrize("store", [MemoryRecordStore, MemoryStore], ids=["records", "rows"])
@pytest.mark.parametrize(("every_s", "expected"), [(None, []), (60, ["due"])])
async def test_own_handler_moves_a_due_reminder_unless_it_repeats(wired, data, store, every_s, expected):
    host = await wired.host(Session, state=store(data))
    await host.remind(SESSION, Note("due"), in_s=5, every_s=every_s, name="it")
    await host.send_message(str(SESSION), SESSION)
    await asyncio.sleep(5)
    assert texts() == expected
    await asyncio.sleep(POSTPONED_S)
    assert texts() == [*expected, "later"]


@pytest.mark.parametrize("handler", ["event", "job", "reminder"])
async def test_every_kind_of_own_handler_moves_a_due_reminder(start_host, handler):
    host = await start_host(Session)
    await host.add_subscription(TypeSubscription("news", "session"))
    await host.remind(SESSION, Note("due"), in_s=5, name="it")
    if handler == "event":
        await host.publish_message(str(SESSION), TopicId("news", SESSION.key))
    else:
        await (host.submit(str(SESSION), SESSION) if handler == "job" else host.remind(SESSION, str(SESSION)))
    await asyncio.sleep(20)
    assert texts() == []


async def test_own_handler_moves_a_due_reminder_whose_home_is_another_process(start_host):
    host = await start_host(Session)
    sessions = [AgentId("session", str(number)) for number in range(16)]
    await asyncio.gather(*(host.send_message(Note("hello"), one) for one in sessions))
    await start_host(Session)  # the home of some of them
    await asyncio.gather(*(host.remind(one, Note("due"), in_s=5, name="it") for one in sessions))
    await asyncio.gather(*(host.send_message(str(one), one) for one in sessions))
    await asyncio.sleep(5)
    assert set(texts()) == {"hello"}


async def test_handler_of_another_agent_leaves_a_due_reminder_standing(start_host):
    host = await start_host(Session)
    await host.remind(SESSION, Note("due"), in_s=5, name="it")
    busy = host.send_message(Note("busy", is_gated=True), SESSION)
    asyncio.get_running_loop().call_later(15, gates["busy"].set)
    await asyncio.gather(busy, host.send_message(str(SESSION), AgentId("session", "2")))
    await eventually(lambda: texts() == ["busy", "due"])


async def test_own_handler_leaves_a_reminder_standing_that_is_being_retried(start_host, monkeypatch):
    monkeypatch.setattr(
        "zmqagents.runtime.durable.core.message.REMINDER_RETRY", replace(REMINDER_RETRY, backoff_ms=5_000)
    )
    host = await start_host(Session)
    await host.remind(SESSION, Note("due", failures=1), name="it")
    await eventually(lambda: calls)
    await host.send_message(str(SESSION), SESSION)
    await eventually(lambda: texts() == ["due", "due"])


async def test_cancelling_also_ends_the_retries_of_a_replaced_occurrence(host, data, monkeypatch):
    monkeypatch.setattr(
        "zmqagents.runtime.durable.core.message.REMINDER_RETRY", replace(REMINDER_RETRY, backoff_ms=60_000)
    )
    await within(host.remind(CLERK, Note("first", failures=1, sets_again=True), name="it"))
    await eventually(lambda: len(stored(data)) == 2)
    assert await within(host.cancel_reminder(CLERK, "it"))
    await eventually(lambda: not stored(data))


async def test_replaced_occurrence_runs_again_when_its_host_is_killed(start_host, wired, data):
    first = await start_host(Clerk)
    await within(first.remind(CLERK, Note("first", is_gated=True, sets_again=True), name="it"))
    await eventually(lambda: len(stored(data)) == 2)
    wired.stop_heartbeats(first)
    wired.kill(first)
    data.heartbeats.clear()
    second = await start_host(Clerk)
    await eventually(lambda: len(calls) == 2)
    gates["first"].set()
    await only_the_new_one_is_left(second, data)
    assert calls[0] == calls[1]


async def test_same_cron_schedule_from_several_workers_changes_nothing(start_host, data):
    hosts = [await start_host(Clerk), await start_host(Clerk)]

    async def declare():
        declarations = [one.remind(CLERK, Note("new year"), cron=YEARLY, timezone="Asia/Tokyo") for one in 2 * hosts]
        assert len(set(await within(asyncio.gather(*declarations)))) == 1
        return [data.records[key] for key in stored(data)]

    assert await declare() == await declare()
    [reminder] = await within(hosts[0].reminders(CLERK))
    assert (reminder.cron, reminder.timezone, reminder.every_s) == (YEARLY, "Asia/Tokyo", None)
    assert reminder.due.strftime("%m-%d %H:%M%z") == "12-31 17:00+0000"


async def test_cron_reminder_repeats_and_shows_its_next_time_while_it_runs(start_host, data):
    host = await start_host(Clerk)
    await within(host.remind(CLERK, Note("tick", is_gated=True), cron="* * * * * *", name="it"))
    await eventually(lambda: calls)
    [reminder] = await within(host.reminders(CLERK))
    assert reminder.due.isoformat(timespec="milliseconds") > calls[0][1].split()[-1]
    gates["tick"].set()
    await eventually(lambda: len(set(calls)) == 2)
    await within(host.remind(CLERK, Note("new year"), cron=YEARLY, name="it"))
    await eventually(lambda: len(stored(data)) == 1)
    assert message_of(data.records[stored(data)[0]]).cron.expression == YEARLY


async def test_cron_is_refused_by_a_store_without_records(wired, data):
    host = await wired.host(Clerk, state=MemoryStore(data))
    with pytest.raises(StateError, match="RecordStore"):
        await within(host.remind(CLERK, Note("new year"), cron=YEARLY))


@pytest.mark.parametrize("every_s", [None, HOUR_S])
@pytest.mark.parametrize("is_stored", [False, True])
async def test_reminder_is_delivered_once_when_its_home_dies_during_the_request(
    start_host, wired, data, monkeypatch, is_stored, every_s
):
    doomed = await start_host(Clerk)
    caller = await wired.host()
    replace_reminder = reminders.replace_reminder
    has_arrived = asyncio.Event()

    async def never_respond(*arguments):
        monkeypatch.setattr(reminders, "replace_reminder", replace_reminder)
        if is_stored:
            await replace_reminder(*arguments)
        has_arrived.set()
        await gates["never"].wait()

    monkeypatch.setattr(reminders, "replace_reminder", never_respond)
    request = asyncio.ensure_future(caller.remind(CLERK, Note("once"), every_s=every_s, name="it"))
    await within(has_arrived.wait())
    doomed._lifecycle.running.durable.stored.close()
    await start_host(Clerk)
    await eventually(lambda: joined_peers(caller) == 2)
    wired.kill(doomed)
    assert await within(request) == "it"
    await eventually(lambda: calls and len(stored(data)) == bool(every_s))
    assert texts() == ["once"]


@pytest.fixture
async def frozen_home(wired, start_host, monkeypatch):
    """Holds the first REMIND, and is lost meanwhile. Gives the caller, its request, and the event that resumes it."""
    home, caller = await start_host(Clerk), await wired.host()
    store, has_arrived, resume = reminders.ReminderServer._replace, asyncio.Event(), asyncio.Event()

    async def store_late(server, given):
        await resume.wait()
        await store(server, given)

    async def replace_late(server, given):
        if has_arrived.is_set():
            return await store(server, given)
        has_arrived.set()
        return await asyncio.shield(store_late(server, given))

    monkeypatch.setattr(reminders.ReminderServer, "_replace", replace_late)
    request = asyncio.ensure_future(caller.remind(CLERK, Note("old"), in_s=60, name="it"))
    await has_arrived.wait()
    wired.kill(home)
    yield caller, request, resume
    resume.set()


@pytest.mark.parametrize("then", ["cancel", "replace"])
async def test_late_original_of_a_repeated_request_changes_nothing(frozen_home, start_host, then):
    caller, request, resume = frozen_home
    await start_host(Clerk)
    await within(request)
    if then == "cancel":
        assert await caller.cancel_reminder(CLERK, "it")
    else:
        await caller.remind(CLERK, Note("new"), in_s=HOUR_S, name="it")
    before = await caller.reminders(CLERK)
    resume.set()
    await asyncio.sleep(1)
    assert await caller.reminders(CLERK) == before


async def test_error_after_a_lost_home_leaves_open_whether_the_reminder_is_set(frozen_home):
    _, request, _ = frozen_home
    with pytest.raises(LookupError) as raised:
        await request
    assert raised.value.executed is None
