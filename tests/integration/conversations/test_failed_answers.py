"""What follows an answer that has finished tools and then failed. conformance/ has what all frameworks share."""

import asyncio

import pytest
from pydantic_ai import Agent, Tool
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from tests.support.clusters import eventually, within
from zmqagents import InvalidAnswerError, ReplaceRefusedError, Retry
from zmqagents.conversations import Conversation, ask, host

pytestmark = pytest.mark.integration


def is_framework_note(part):
    """Pydantic AI tells the model, in a user prompt, that it can't call a delegate's tool that the history names."""
    return part.part_kind == "user-prompt" and part.content.startswith("<system>")


class Shop:
    """Its model calls the tool that the user names, and then lists all results. ``faults`` replace those lists."""

    def __init__(self):
        self.paid = []
        self.faults = []
        self.is_stuck = False
        self.agent = Agent(
            FunctionModel(self.respond), tools=[Tool(self.refund, requires_approval=True), self.confirm, self.delegate]
        )
        self.agent.output_validator(self.check)
        self.clerk = Agent(FunctionModel(self.respond), tools=[self.pay])

    async def respond(self, messages, info):
        parts = [part for message in messages for part in message.parts if not is_framework_note(part)]
        if parts[-1].part_kind == "user-prompt" and parts[-1].content != "report":
            return ModelResponse([ToolCallPart(parts[-1].content, {})])
        fault = self.faults.pop(0) if self.faults else None
        if fault == "hang":
            self.is_stuck = True
            await asyncio.Event().wait()
        if fault == "outage":
            raise ConnectionError
        results = [part.content for part in parts if part.part_kind == "tool-return" and part.outcome == "success"]
        return ModelResponse([TextPart(fault or " ".join(["Got:", *results]))])

    def check(self, text: str):
        if text == "nonsense":
            raise ValueError(text)
        return text

    async def pay(self):
        self.paid.append(1)
        return "paid"

    async def refund(self):
        return await self.pay()

    async def confirm(self):
        return await self.pay() if await ask("Pay?", kind="approval", rerun_declined=True) else "unpaid"

    async def delegate(self):
        await self.clerk.run("pay")
        return "delegated"


@pytest.fixture
def shop():
    return Shop()


@pytest.fixture
async def chat(here, there, shop):
    await host(there, shop.agent, name="shop", stream=False)
    await here.wait_for_agents("shop")
    return Conversation(here, "shop", "ann")


async def answer_as(how, chat, answers, **options):
    if how == "call":
        return await within(chat.send(answers=answers))
    return await within((await chat.answer(answers, **options)).result())


async def failed_answer(how, chat, shop, tool, *, is_approved=True):
    [request] = (await chat.send(tool, turn_id="asking")).requests
    shop.faults = ["outage"]
    with pytest.raises(ConnectionError):
        await answer_as(how, chat, {request.id: is_approved}, turn_id="first")
    return request.id


@pytest.mark.parametrize("how", ["job", "call"])
async def test_tool_that_asked_is_not_repeated_but_an_invalid_response_is(chat, shop, how):
    request_id = await failed_answer(how, chat, shop, "confirm")
    shop.faults = ["nonsense"]
    with pytest.raises(ValueError, match="nonsense"):
        await answer_as(how, chat, {request_id: True})

    assert (await answer_as(how, chat, {request_id: True})).text == "Got: paid"
    assert shop.paid == [1]


@pytest.mark.parametrize("how", ["job", "call"])
async def test_failed_rejection_of_an_ask_can_become_an_approval(chat, shop, how, caplog):
    request_id = await failed_answer(how, chat, shop, "confirm", is_approved=False)

    assert (await answer_as(how, chat, {request_id: True})).text == "Got: paid"
    assert "will repeat the tools that ran after the rejection" in caplog.text


@pytest.mark.parametrize("how", ["job", "call"])
@pytest.mark.parametrize("tool", ["confirm", "refund"])
async def test_dismissal_after_a_refused_answer_keeps_the_payment(chat, shop, how, tool):
    request_id = await failed_answer(how, chat, shop, tool)
    with pytest.raises(InvalidAnswerError, match="tools had finished"):
        await answer_as(how, chat, {request_id: False})

    assert await within(chat.dismiss(keep=True))

    with pytest.raises(ReplaceRefusedError, match="force=True"):
        await chat.send("report", replaces="asking")
    assert (await chat.send("report")).text == "Got: paid"
    assert shop.paid == [1]


async def test_retry_of_an_answer_that_a_later_one_has_overtaken_is_refused(chat, shop):
    request_id = await failed_answer("job", chat, shop, "confirm")
    shop.faults = ["outage"]
    with pytest.raises(ConnectionError):
        await answer_as("job", chat, {request_id: True}, turn_id="second")

    assert await chat.turn("first").retry()
    with pytest.raises(InvalidAnswerError, match="'second' has made more progress"):
        await within(chat.turn("first").result())
    assert await chat.turn("second").retry()

    assert (await within(chat.turn("second").result())).text == "Got: paid"
    assert shop.paid == [1]


@pytest.mark.parametrize("fault", ["hang", "outage"])
async def test_stop_keeps_the_calls_of_an_interrupted_delegate_but_not_of_a_finished_one(chat, shop, fault):
    await chat.send("delegate")
    shop.faults = [fault]
    turn = await chat.submit("delegate", retry=Retry(backoff_s=3_600))
    if fault == "hang":
        await eventually(lambda: shop.is_stuck)
    else:
        await within(anext(turn.parts(after=1 << 60, with_status=True)))
    assert await within(turn.cancel(keep=True))
    assert (await chat.send("report")).text == "Got: delegated paid"

    shop.is_stuck = False
    shop.faults = [None, "hang"]
    turn = await chat.submit("delegate")
    await eventually(lambda: shop.is_stuck)
    assert await within(turn.cancel(keep=True))

    assert (await chat.send("report")).text == "Got: delegated paid delegated"


@pytest.mark.parametrize("how", ["job", "call"])
@pytest.mark.parametrize("tool", ["confirm", "refund"])
async def test_plain_dismissal_keeps_the_payment(chat, shop, how, tool):
    request_id = await failed_answer(how, chat, shop, tool)

    assert await within(chat.dismiss())

    answer = (await chat.history())[-2]
    assert (answer.answers, answer.stopped, await chat.pending()) == ({request_id: True}, True, [])
    assert ((await chat.send("report")).text, shop.paid) == ("Got: paid", [1])


async def test_plain_dismissal_keeps_the_payment_of_an_answer_that_waits_for_a_retry(chat, shop):
    [request] = (await chat.send("refund")).requests
    shop.faults = ["outage"]
    turn = await chat.answer({request.id: True}, retry=Retry(backoff_s=3_600))
    await within(anext(turn.parts(after=1 << 60, with_status=True)))

    assert await within(chat.dismiss())

    await turn.cancel()
    assert ((await within(chat.send("report"))).text, shop.paid) == ("Got: paid", [1])
