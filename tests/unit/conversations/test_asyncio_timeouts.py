"""An asyncio timeout around several steps of a turn expires again, although a replay of the first takes no time."""

import asyncio

import pytest

from tests.integration.conversations.plain import KeepingAdapter, PlainAgent
from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents.conversations import Conversation, ask, host


class Shop:
    def __init__(self):
        self.actions = []

    async def ship_or_refund(self, turn):
        try:
            await asyncio.wait_for(self._plan_and_ship(turn), 10)
        except TimeoutError:
            await turn.step("refund", self._refund, tool_name="refund")
            return "refunded"
        return "shipped"

    async def _plan_and_ship(self, turn):
        await turn.step("plan", lambda: asyncio.sleep(9))
        await turn.step("ship", self._ship, tool_name="ship")

    async def _ship(self):
        await asyncio.sleep(2)
        self.actions.append("ship")

    async def _refund(self):
        self.actions.append("refund")


async def chat_with(wired, function):
    runtime = await wired.host(state=MemoryRecordStore(RecordData()))
    await host(runtime, PlainAgent(function), name="shop", adapter=KeepingAdapter)
    return Conversation(runtime, "shop", "ann")


async def submit(chat, *text, **options):
    return await (await chat.submit(*text, **options)).result()


each_method = pytest.mark.parametrize("take", [Conversation.send, submit])


@each_method
async def test_answer_does_not_ship_what_was_refunded(wired, take):
    async def order(turn):
        outcome = await shop.ship_or_refund(turn)
        await ask("Anything else?")
        return outcome

    shop = Shop()
    chat = await chat_with(wired, order)
    [request] = (await take(chat, "Tea")).requests

    assert (await take(chat, answers={request.id: "No"})).text == "refunded"
    assert shop.actions == ["refund"]


@each_method
async def test_repeated_answer_does_not_ship_what_its_failed_job_has_refunded(wired, take):
    async def order(turn):
        await ask("Sure?")
        outcome = await shop.ship_or_refund(turn)
        if outages:
            raise outages.pop()
        return outcome

    shop = Shop()
    outages = [ValueError("out of paper")]
    chat = await chat_with(wired, order)
    [request] = (await chat.send("Tea")).requests
    with pytest.raises(ValueError, match="out of paper"):
        await submit(chat, answers={request.id: "Yes"})

    assert (await take(chat, answers={request.id: "Yes"})).text == "refunded"
    assert shop.actions == ["refund"]


async def test_failed_turn_is_kept_with_the_refund_that_followed_its_timeout(wired):
    async def order(turn):
        if turn.state:
            return " ".join(turn.state)
        turn.remembered.append(await shop.ship_or_refund(turn))
        raise ValueError("out of paper")

    shop = Shop()
    chat = await chat_with(wired, order)
    with pytest.raises(ValueError, match="out of paper"):
        await submit(chat, "Tea", turn_id="1")
    await chat.turn("1").cancel(keep=True)

    assert (await chat.send("What has happened?")).text == "Tea refunded"
