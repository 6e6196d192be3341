"""An application's message id stands for one message of each class: an equal one is a retry, another a conflict."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from typing import Any

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.support.clusters import eventually, instance_of
from tests.unit.runtime.durable.workers import gates, started
from zmqagents import JobConflictError, persistent

TILL, CLERK = AgentId("till", "ann"), AgentId("clerk", "1")
NOON = datetime(2027, 1, 8, 12, tzinfo=UTC)


def now():
    return NOON + timedelta(seconds=asyncio.get_running_loop().time())


@dataclass
class Charge:
    euros: Decimal = Decimal(10)
    at: datetime = NOON
    items: dict[str, int] = field(default_factory=dict)
    gate: str = ""
    attachment: Any = None


@dataclass
class StampedCharge:
    at: datetime = field(default_factory=now)


@dataclass
class Order:
    own_id: str = ""
    """The id of its two charges, in place of the order's."""


class Till(RoutedAgent):
    def __init__(self):
        super().__init__("Counts its charges")
        self.charges = 0

    @rpc
    async def on_charge(self, message: Charge | StampedCharge, ctx: MessageContext) -> int:
        self.charges += 1
        started.append("charge")
        if getattr(message, "gate", ""):
            await gates[message.gate].wait()
        return self.charges

    async def save_state(self):
        return {"charges": self.charges}

    async def load_state(self, state):
        self.charges = state["charges"]


class Clerk(RoutedAgent):
    def __init__(self):
        super().__init__("Makes two charges for an order")

    @rpc
    async def on_text(self, message: str, ctx: MessageContext) -> None:
        self.later = asyncio.create_task(self.on_order(Order(), ctx))

    @rpc
    async def on_order(self, message: Order, ctx: MessageContext) -> int:
        message_id = message.own_id or ctx.message_id
        await self.send_message(Charge(Decimal(1)), TILL, message_id=message_id)
        return await self.send_message(Charge(Decimal(2)), TILL, message_id=message_id)


@pytest.fixture(params=["local", "remote"])
async def caller(request, wired, start_host):
    """Hosts the clerk."""
    if request.param == "local":
        return await start_host(Till, Clerk)
    await start_host(Till)
    return await wired.host(Clerk)


async def charge(runtime, message, message_id="order-1"):
    return await runtime.send_message(message, TILL, message_id=message_id)


async def test_new_timestamp_is_a_conflict_that_names_the_field(caller):
    await charge(caller, StampedCharge())
    await asyncio.sleep(1)
    with pytest.raises(JobConflictError, match=r"'order-1' .* a different StampedCharge.*another at") as error:
        await charge(caller, StampedCharge())
    assert getattr(error.value, "executed", None) is not False
    assert started == ["charge"]


async def test_conflict_leaves_the_first_outcome_to_its_retry(caller):
    await charge(caller, Charge())
    with pytest.raises(JobConflictError):
        await charge(caller, Charge(Decimal(11)))
    assert await charge(caller, Charge()) == 1


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (Charge(items={"tea": 1, "milk": 2}), Charge(items={"milk": 2, "tea": 1})),
        (Charge(at=NOON), Charge(at=NOON.astimezone(timezone(timedelta(hours=2))))),
        (Charge(Decimal("10.00")), Charge(Decimal(10))),
    ],
)
async def test_equal_message_in_another_encoding_is_a_retry(caller, first, second):
    assert [await charge(caller, first), await charge(caller, second)] == [1, 1]


async def test_long_decimals_that_differ_in_their_last_digit_are_a_conflict(caller):
    await charge(caller, Charge(Decimal(f"0.{'3' * 40}1")))
    with pytest.raises(JobConflictError):
        await charge(caller, Charge(Decimal(f"0.{'3' * 40}2")))


async def test_id_may_serve_another_class_or_another_agent(caller):
    await charge(caller, Charge())
    assert await charge(caller, StampedCharge()) == 2
    assert await caller.send_message(Charge(Decimal(11)), AgentId("till", "bob"), message_id="order-1") == 1


async def test_other_message_is_refused_at_once_while_the_first_runs(caller):
    first = asyncio.ensure_future(charge(caller, Charge(gate="bank", items={"tea": 1, "milk": 2})))
    await eventually(lambda: started)
    equal = asyncio.ensure_future(charge(caller, Charge(gate="bank", items={"milk": 2, "tea": 1})))
    with pytest.raises(JobConflictError):
        await charge(caller, Charge())
    gates["bank"].set()
    assert await asyncio.gather(first, equal) == [1, 1]


@pytest.mark.parametrize("every_s", [0, 600])
async def test_conflict_is_found_before_a_commit_and_by_the_next_host(wired, start_host, every_s):
    till = persistent(every_s=every_s)(type("Till", (Till,), {}))
    caller = await wired.host()
    for _ in range(2):
        host = await start_host(till)
        assert await charge(caller, Charge()) == 1
        with pytest.raises(JobConflictError):
            await charge(caller, Charge(Decimal(11)))
        await host.stop()


async def test_handler_may_pass_its_own_id_on_with_several_messages(caller):
    for _ in range(2):
        assert await caller.send_message(Order(), CLERK, message_id="order-1") == 2


async def test_task_may_pass_the_id_on_after_its_handler_has_ended(caller):
    await caller.send_message("later", CLERK, message_id="order-1")
    assert await instance_of(caller, str(CLERK)).later == 2


async def test_id_that_a_handler_has_chosen_stands_for_one_message(caller):
    with pytest.raises(JobConflictError):
        await caller.send_message(Order(own_id="invoice-7"), CLERK, message_id="order-1")
    assert started == ["charge"]


async def test_local_message_that_cannot_be_compared_is_not_applied_twice(start_host):
    host = await start_host(Till)
    await charge(host, Charge(attachment=print))
    with pytest.raises(JobConflictError):
        await charge(host, Charge(attachment=print))


async def test_retry_is_recognized_after_its_class_has_gained_a_field(start_host):
    async def on_any(self, message, ctx):
        self.charges += 1
        return self.charges

    for added in ([], [("note", str, field(default=""))]):
        host = await start_host(type("Till", (Till,), {"on_message_impl": on_any}))
        assert await charge(host, make_dataclass("Payment", [("euros", int), *added])(10)) == 1
        await host.stop()
