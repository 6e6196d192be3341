"""No way to another process or into the store lets a validator change a value a second time."""

from datetime import datetime, timedelta, timezone
from typing import Annotated
from zoneinfo import ZoneInfo

import pytest
from autogen_core import (
    AgentId,
    DefaultInterventionHandler,
    MessageContext,
    RoutedAgent,
    TopicId,
    UnknownPayload,
    message_handler,
    type_subscription,
)
from pydantic import BaseModel, BeforeValidator, Field, RootModel

from tests.support.clusters import eventually
from tests.unit.runtime.durable.steps.scripts import ACTOR, after_a_wait, calls, script
from tests.unit.runtime.serialization.test_validators import Basket, Cents, Fee, Item, Price, Stamped, Tax, Tip
from zmqagents import Retry, SerializationError, send_part, step

TILL, TOPIC = AgentId("till", "1"), TopicId("sales", "1")
FIVE_EUROS = UnknownPayload("Price", "application/json", b'{"amount": 5}')
NINE = datetime(2027, 3, 27, 9, tzinfo=ZoneInfo("Europe/Berlin"))

seen = []


class Visit(BaseModel):
    at: datetime


class Tags(BaseModel):
    tags: Annotated[list[str], BeforeValidator(lambda text: text.split(","))] = Field(alias="Tags")


class Account(Price):
    word: str = Field(exclude=True)


class Amounts(RootModel[list[Cents]]):
    pass


class Prices(BaseModel):
    prices: dict[str, list[Price]]
    at: datetime


@type_subscription(TOPIC.type)
class Till(RoutedAgent):
    def __init__(self):
        super().__init__("Notes what it gets")

    @message_handler
    async def on_value(self, message: Price | Visit, ctx: MessageContext) -> str:
        seen.append(message)
        return repr(message)

    @message_handler
    async def on_text(self, message: str, ctx: MessageContext) -> Price:
        if message == "stream":
            await send_part(Price(amount=5))
        return Price(amount=5)

    async def save_state(self):
        return {}

    async def load_state(self, state):
        pass


@pytest.fixture(autouse=True)
def _reset():
    seen.clear()


@pytest.fixture
async def till(start_host):
    return await start_host(Till, intervention_handlers=[DefaultInterventionHandler()])


@pytest.fixture
async def customer(wired, till):
    runtime = await wired.host()
    await runtime.wait_for_agents(TILL.type)
    return runtime


async def streamed(runtime):
    async with runtime.stream("stream", TILL) as parts:
        seen.extend([part async for part in parts])


async def job_result(runtime):
    return await (await runtime.submit("price", TILL)).result()


WAYS = {
    "request": lambda runtime: runtime.send_message(Price(amount=5), TILL),
    "response": lambda runtime: runtime.send_message("price", TILL),
    "event": lambda runtime: runtime.publish_message(Price(amount=5), TOPIC),
    "part": streamed,
    "job": lambda runtime: runtime.submit(Price(amount=5), TILL),
    "result": job_result,
    "reminder": lambda runtime: runtime.remind(TILL, Price(amount=5), in_s=0),
}


@pytest.mark.parametrize("send", WAYS.values(), ids=WAYS)
async def test_sender_refuses_it_on_each_way(customer, send):
    with pytest.raises(SerializationError, match="amount: a validator or constructor of Price"):
        await send(customer)
    assert not seen


async def test_local_call_needs_no_serialization_and_is_still_applied_once(till):
    for _ in range(2):
        assert await till.send_message(Price(amount=5), TILL, message_id="1") == "Price(amount=500)"
    assert len(seen) == 1


async def test_json_of_a_caller_without_the_class_is_validated_once(till, customer):
    for runtime in (till, customer):
        await runtime.send_message(FIVE_EUROS, TILL)
        await (await runtime.submit(FIVE_EUROS, TILL)).result()
    await customer.publish_message(FIVE_EUROS, TOPIC)
    await eventually(lambda: len(seen) == 5)
    assert [price.amount for price in seen] == [500] * 5


async def test_zone_arrives_and_changes_neither_a_calls_nor_an_events_nor_a_jobs_identity(till, customer):
    for at in (NINE, NINE.replace(tzinfo=timezone(timedelta(hours=1)))):
        await till.publish_message(Visit(at=at), TOPIC, durable=True, message_id="event")
        await customer.send_message(Visit(at=at), TILL, message_id="call")
        await (await customer.submit(Visit(at=at), TILL, job_id="job")).result()
    await till.publish_message(Visit(at=NINE + timedelta(1)), TOPIC, durable=True)
    await eventually(lambda: any(visit.at > NINE for visit in seen))
    assert [visit.at.tzinfo for visit in seen] == [NINE.tzinfo] * 4


# -- the results of steps ------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "result",
    [
        *(cls(amount=5) for cls in (Price, Fee, Tip, Tax)),
        Stamped(),
        Tags(Tags="tea,pot"),
        Amounts([5]),
        {"a": (Price(amount=5),)},
        Prices(prices={"tea": [{"amount": 5}]}, at=NINE),
    ],
    ids=lambda result: type(result).__name__,
)
async def test_steps_result_is_replayed_whole(host, result):
    async def load(_):
        return repr(await step("load", lambda: result))

    assert await after_a_wait(host, load) == (repr(result),) * 2


async def test_result_that_a_replay_would_get_without_a_required_field_is_refused(host):
    async def load(_):
        await step("load", Account, amount=5, word="made-up")

    with pytest.raises(SerializationError, match="word: Field required"):
        await (await host.submit(script(load), ACTOR)).result()


@pytest.mark.parametrize("commit", [False, True])
async def test_step_whose_result_is_refused_is_not_run_again(host, commit):
    def charge():
        calls["charge"] += 1
        return Basket(Item(amount=5))

    async def order(_):
        await step.options(retry=Retry(backoff_s=0), commit=commit)("charge", charge)

    job = await host.submit(script(order), ACTOR, retry=Retry(backoff_s=0))
    with pytest.raises(SerializationError, match=r"step 'charge' can't be stored: .* item\.amount: a validator"):
        await job.result()
    assert calls["charge"] == 1
