"""Reminders on a custom store that has no records, where they are rows."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest
from autogen_core import MessageContext, message_handler
from msgspec.structs import replace

from tests.support.agents import Counter, agent
from tests.support.clusters import eventually, joined_peers, node_of, within
from tests.support.internals import lifecycle_of, registry_of
from tests.support.messages import Number, Text
from tests.twins.clock import wall_s
from tests.unit.runtime.activations.faulty_store import FaultyStore
from tests.unit.runtime.wired import WiredCluster
from zmqagents import StateError, ZmqAgentRuntime
from zmqagents.errors import StoreError
from zmqagents.runtime.durable.core.message import REMINDER_RETRY, Body, new_reminder
from zmqagents.runtime.durable.hosts.heartbeats import RIVAL_WAIT_S, RunnerStatus
from zmqagents.runtime.durable.store import reminder_rows
from zmqagents.runtime.inspection.listing import list_page
from zmqagents.runtime.inspection.reports import ListRequest

DIARY = agent("diary")
HOUR_S = 3_600.0


class Diary(Counter):
    """Writes down what it is reminded of; refuses some, and asks to be reminded."""

    seen: list[tuple[int, str]] = []  # noqa: RUF012 - of all instances

    @message_handler
    async def on_number(  # type: ignore[override]  # AutoGen types a handler by its class
        self, message: Number, ctx: MessageContext
    ) -> None:
        self.seen.append((message.value, ctx.message_id))
        if message.value < 0:
            raise ValueError("never")

    @message_handler
    async def on_text(self, message: Text, ctx: MessageContext) -> str:
        runtime = self.runtime
        assert isinstance(runtime, ZmqAgentRuntime)
        return await runtime.remind(self.id, Number(7), name=message.content)


@pytest.fixture
def store() -> FaultyStore:
    return FaultyStore()


@pytest.fixture(autouse=True)
def _empty_diary() -> Iterator[None]:
    yield
    Diary.seen.clear()


def values() -> list[int]:
    return [value for value, _ in Diary.seen]


async def test_agent_is_reminded_once_from_any_process(wired: WiredCluster, store: FaultyStore) -> None:
    host, caller = await wired.pair(Diary, state=store)
    name = await within(caller.remind(DIARY, Number(1), in_s=0.05))
    await within(host.remind(DIARY, Number(2), in_s=0.05, name="two"))
    await eventually(lambda: sorted(values()) == [1, 2])
    assert {message_id.split()[1] for _, message_id in Diary.seen} == {name, "two"}
    await eventually(lambda: not [key for key, row in store.rows_by_key.items() if key[0] == "@" and row.value])
    assert await within(caller.reminders(DIARY)) == []


async def test_reminder_repeats_until_it_is_cancelled(wired: WiredCluster, store: FaultyStore) -> None:
    host, caller = await wired.pair(Diary, state=store)
    await within(caller.remind(DIARY, Number(1), every_s=0.02, name="tick"))
    await eventually(lambda: len(values()) >= 3)
    assert await within(caller.cancel_reminder(DIARY, "tick"))
    assert not await within(host.cancel_reminder(DIARY, "tick"))
    assert len({message_id for _, message_id in Diary.seen}) == len(Diary.seen)


async def test_reminders_are_listed_with_their_time(wired: WiredCluster, store: FaultyStore) -> None:
    _, caller = await wired.pair(Diary, state=store)
    await within(caller.remind(DIARY, Number(1), in_s=HOUR_S, every_s=60, name="b"))
    await within(caller.remind(DIARY, Number(1), in_s=HOUR_S, name="a"))
    one, two = await within(caller.reminders(DIARY))
    assert (one.name, one.every_s, two.name, two.every_s, two.message_type) == ("a", None, "b", 60, "Number")
    assert one.due.timestamp() == pytest.approx(wall_s() + HOUR_S, abs=60)


async def test_reminder_replaces_one_of_the_same_name(wired: WiredCluster, store: FaultyStore) -> None:
    host = await wired.host(Diary, state=store)
    for number in range(5):
        await within(host.remind(DIARY, Number(number), in_s=0.05 if number == 4 else HOUR_S, name="it"))
    await within(host.remind(DIARY, Number(5), in_s=0.1, name="end"))
    await eventually(lambda: 5 in values())
    assert values() == [4, 5]


async def test_handler_can_set_a_reminder(wired: WiredCluster, store: FaultyStore) -> None:
    host = await wired.host(Diary, state=store)
    assert await within(host.send_message(Text("later"), DIARY)) == "later"
    await eventually(lambda: values() == [7])


async def test_reminder_survives_all_processes_and_fires_once_however_late(
    wired: WiredCluster, store: FaultyStore
) -> None:
    host = await wired.host(Diary, state=store)
    await within(host.remind(DIARY, Number(1), in_s=HOUR_S, every_s=HOUR_S, name="hourly"))
    await within(host.stop())
    [key] = [key for key in store.rows_by_key if key[0] == "@"]
    row = reminder_rows.decode(store.rows_by_key[key].value or b"")
    past = row.due_ms - int(5.5 * HOUR_S * 1_000)  # five were missed
    late = reminder_rows.encode(
        reminder_rows.ReminderRow(row.agent, row.name, past, row.every_ms, *row.message, planned_ms=past)
    )
    store.rows_by_key[key] = store.rows_by_key[key]._replace(value=late)

    again = await wired.host(Diary, state=store)
    await eventually(lambda: values() == [1])
    await eventually(lambda: store.rows_by_key[key].value != late)
    [hourly] = await within(again.reminders(DIARY))
    assert 0 < hourly.due.timestamp() - wall_s() <= HOUR_S


async def test_next_home_sends_the_reminders_of_a_killed_one(wired: WiredCluster, store: FaultyStore) -> None:
    first, second = await wired.host(Diary, state=store), await wired.host(Diary, state=store)
    await eventually(lambda: joined_peers(first) == joined_peers(second) == 1)
    agents = [agent("diary", str(number)) for number in range(8)]
    for number, one in enumerate(agents):
        await within(second.remind(one, Number(number), in_s=0.6))
    wired.kill(first)
    await eventually(lambda: sorted(values()) == list(range(8)))


async def test_failing_reminder_is_retried_and_finally_given_up(
    wired: WiredCluster, store: FaultyStore, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("zmqagents.runtime.durable.core.message.REMINDER_RETRY", replace(REMINDER_RETRY, backoff_ms=1))
    host = await wired.host(Diary, state=store)
    await within(host.remind(DIARY, Number(-1), name="bad"))
    await eventually(lambda: "is a dead letter" in caplog.text)
    assert len(values()) == 8
    assert len({message_id for _, message_id in Diary.seen}) == 1
    assert await within(host.reminders(DIARY)) == []


async def test_reminder_without_a_store_is_a_state_error(wired: WiredCluster) -> None:
    host, caller = await wired.pair(Diary)
    for runtime in (host, caller):
        with pytest.raises(StateError, match="give all processes that host"):
            await within(runtime.remind(DIARY, Number(1)))


async def test_remind_raises_a_state_error_and_a_store_error_when_the_store_fails(wired, store, monkeypatch):
    async def refuse(*_):
        raise StoreError("down")

    runtimes = await wired.pair(Diary, state=store)
    monkeypatch.setattr(store, "claim", refuse)
    monkeypatch.setattr(store, "commit", refuse)
    for runtime in runtimes:
        with pytest.raises(StateError) as raised:
            await within(runtime.remind(DIARY, Number(1)))
        assert isinstance(raised.value, StoreError)


async def test_forgotten_agent_starts_fresh(wired: WiredCluster, store: FaultyStore) -> None:
    host, caller = await wired.pair(Counter, state=store)
    counter = agent("counter")
    await within(caller.send_message(Number(3), counter))
    await within(caller.remind(counter, Number(1), in_s=HOUR_S))
    await within(caller.forget(counter))
    assert not store.rows_by_key
    assert await within(host.send_message(Number(1), counter)) == Number(1)


async def test_dashboard_lists_schedules_in_pages_and_skips_a_damaged_one(wired, store):
    host = await wired.host(Diary, state=store)
    for name in ("backup", "damaged", "report"):
        await within(host.remind(DIARY, Number(1), in_s=HOUR_S, every_s=HOUR_S, name=name))
    [key] = [key for key in store.rows_by_key if "damaged" in key]
    store.rows_by_key[key] = store.rows_by_key[key]._replace(value=b"?")

    first = await list_page(registry_of(host).store, ListRequest("schedules", limit=1))
    rest = await list_page(registry_of(host).store, ListRequest("schedules", after=first.next))
    assert [[message.id for message in page.messages] for page in (first, rest)] == [["backup"], ["report"]]


async def test_reminder_is_not_taken_back_at_once_from_the_other_side_of_a_split(
    wired: WiredCluster, store: FaultyStore
) -> None:
    host = await wired.host(Diary, state=store)
    liveness = lifecycle_of(host).running.durable.liveness
    reminder = new_reminder(str(DIARY), "r", Body(("", "", b"")), created_us=1, due_ms=1, every_ms=0)
    running = replace(reminder, state="running", runner=b"rival", starts=1)
    assert await liveness.status_of(running) is RunnerStatus.LOST
    taken_from_host = replace(running, lost_runners=(node_of(host).node_id,))
    assert await liveness.status_of(taken_from_host) is RunnerStatus.ALIVE
    await asyncio.sleep(RIVAL_WAIT_S + 1)
    assert await liveness.status_of(taken_from_host) is RunnerStatus.LOST
