"""What a job, a call and a cron reminder do with a message that has a new field, a varying default, or a set."""

import asyncio
import json
from dataclasses import dataclass, field, make_dataclass
from uuid import UUID, uuid4

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, UnknownPayload, message_handler
from autogen_core import type_subscription as subscription
from pydantic import BaseModel, Field

from tests.unit.runtime.durable.steps.scripts import Actor, calls, paid, signalled, warnings_of, why_blocked
from zmqagents import JobBlockedError, JobConflictError, idempotent, step, wait_for_signal
from zmqagents.runtime.durable.replay import effects

TILL, TOPIC, NIGHTLY = AgentId("till", "ann"), TopicId("charges", "ann"), "0 2 * * *"


@dataclass
class Charge:
    euros: int
    kind: str = "sale"


class Order(BaseModel):
    tags: set[str] = set()
    text: str = ""
    items: list[str] = Field(default_factory=lambda: [])  # noqa: PIE807 - a function, but its value doesn't vary
    id: UUID = Field(default_factory=uuid4, alias="orderId")


@subscription("charges")
class Till(RoutedAgent):
    def __init__(self):
        super().__init__("Lists what it has applied")
        self.applied = []

    @idempotent
    @message_handler
    async def on_message_of(self, message: Charge | Order, ctx: MessageContext) -> None:
        await asyncio.sleep(0.01)
        self.applied.append(getattr(message, "kind", "order"))

    @message_handler
    async def on_text(self, message: str, ctx: MessageContext) -> str:
        return " ".join(self.applied)

    async def save_state(self):
        return {"applied": self.applied}

    async def load_state(self, state):
        self.applied = state["applied"]


@pytest.fixture
async def host(start_host):
    await start_host(Till)
    return await start_host(Actor)


def sent(type_name, **fields):
    """A message as a sender with another class writes it."""
    return UnknownPayload(type_name, "application/json", json.dumps(fields, separators=(",", ":")).encode())


@pytest.fixture
def _unrecorded(monkeypatch):
    """As in a job that release 0.13.0 has begun, only its token keeps an event from being applied again."""
    monkeypatch.setattr(effects, "MAX_EFFECTS", 0)


async def replayed(host, first, second):
    """What the till has applied and the job's warnings, if its replay publishes other messages."""

    async def sell(agent):
        for message in first if calls["sell"] == 1 else second:
            await agent.publish_message(message, TOPIC)
        await wait_for_signal("go")

    job = await signalled(host, sell)
    await job.result()
    await asyncio.sleep(1)  # of virtual time
    return await host.send_message("applied", TILL), await warnings_of(job)


# -- events --------------------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("_unrecorded")
async def test_equal_events_are_each_applied_once_after_a_field_is_added(host):
    assert await replayed(host, [sent("Charge", euros=20)] * 2, [Charge(20)] * 2) == ("sale sale", ())


@pytest.mark.usefixtures("_unrecorded")
async def test_added_event_that_differs_only_in_the_new_field_is_applied(host):
    assert await replayed(host, [sent("Charge", euros=20)], [Charge(20, "fee"), Charge(20)]) == ("sale fee", ())


async def test_event_with_a_default_id_blocks_the_job(host):
    with pytest.raises(JobBlockedError, match=r"the event Order for .* has another message"):
        await replayed(host, [Order()], [Order()])
    assert await host.send_message("applied", TILL) == "order"


# -- jobs and calls ------------------------------------------------------------------------------------------------


async def test_job_stored_without_its_default_id_is_logged_once(host, caplog):
    for message in (Order(), sent("Order", orderId=str(uuid4()))):
        await (await host.submit(message, TILL)).result()
    assert "default_factory" not in caplog.text
    for _ in range(2):
        await (await host.submit(sent("Order"), TILL)).result()
    assert caplog.text.count("its Order was stored without id, so the default_factory") == 1


async def test_loop_in_another_order_is_blocked(start_host):
    async def bill(_):
        for number, name in enumerate("ab" if calls["bill"] == 1 else "ba"):
            await step("bill", paid, name)
            if number == 0:
                await wait_for_signal("go")

    job = await signalled(await start_host(Actor), bill)
    assert ("other arguments" in await why_blocked(job), calls["a"], calls["b"]) == (True, 1, 0)


@pytest.mark.parametrize("text", ["", "long " * 20_000], ids=["small", "large"])
async def test_call_whose_id_the_callee_fills_in_is_applied_once(wired, host, text):
    caller = await wired.host()
    for _ in range(2):
        await asyncio.gather(*(caller.send_message(sent("Order", text=text), TILL, message_id="17") for _ in range(2)))
    assert await host.send_message("applied", TILL) == "order"


async def test_concurrent_duplicates_with_a_set_in_two_orders_run_once(wired, host):
    caller, given = await wired.host(), str(uuid4())
    messages = [sent("Order", tags=list(tags), orderId=given) for tags in ("abc", "cba")]
    await asyncio.gather(*(caller.send_message(message, TILL, message_id="17") for message in messages))
    assert await host.send_message("applied", TILL) == "order"


async def test_calls_with_one_id_that_differ_in_the_new_field_are_a_conflict(wired, host):
    caller = await wired.host()
    for message in (sent("Charge", euros=20), Charge(20)):
        await caller.send_message(message, TILL, message_id="17")
    with pytest.raises(JobConflictError):
        await caller.send_message(Charge(20, "fee"), TILL, message_id="17")
    assert await host.send_message("applied", TILL) == "sale"


# -- unnamed cron reminders ----------------------------------------------------------------------------------------


async def test_home_with_the_earlier_class_keeps_reminders_that_differ_in_a_new_field(wired, host):
    newer = make_dataclass("Charge", [("euros", int), ("kind", str, "sale"), ("shop", str, field(default="web"))])
    deployed, name = await wired.host(), await host.remind(TILL, Charge(20), cron=NIGHTLY)
    other = await deployed.remind(TILL, newer(20, shop="app"), cron=NIGHTLY)
    assert await deployed.remind(TILL, newer(20), cron=NIGHTLY) == name
    assert [reminder.name for reminder in await host.reminders(TILL)] == sorted([name, other])


async def test_reminder_with_another_schedule_or_a_name_is_no_twin(host):
    await host.remind(TILL, sent("Charge", euros=20), cron="0 3 * * *")
    await host.remind(TILL, sent("Charge", euros=20), cron=NIGHTLY, name="nightly")
    await host.remind(TILL, Charge(20), cron=NIGHTLY)
    assert len(await host.reminders(TILL)) == 3


async def test_twins_that_are_already_stored_are_named_and_kept(host, caplog):
    names = [f"{number:016x}" for number in range(2)]
    for name in names:
        await host.remind(TILL, Charge(20), cron=NIGHTLY, name=name)
    assert await host.remind(TILL, Charge(20), cron=NIGHTLY) == names[0]
    assert len(await host.reminders(TILL)) == 2
    assert f"the reminders {', '.join(names)} of till/ann send the same Charge" in caplog.text


async def test_reminder_with_a_default_id_names_the_field(host, caplog):
    names = {await host.remind(TILL, Order(), cron=NIGHTLY) for _ in range(2)}
    assert len(names) == 2
    assert "apart from the default_factory of id: cancel them" in caplog.text
