"""The agents that are served: a shop with calls and jobs, and a scripted conversation."""

import asyncio
from dataclasses import dataclass, field
from pathlib import Path

from autogen_core import MessageContext, RoutedAgent, rpc
from pydantic import BaseModel, Field, field_validator

from tests.integration.conversations.plain import KeepingAdapter, PlainAgent
from zmqagents import concurrency, send_part, streams, wait_for_signal
from zmqagents.conversations import (
    CustomEvent,
    InputRequest,
    TextDelta,
    ToolCall,
    ToolResult,
    TurnResponse,
    Usage,
    ask,
    host,
)

SECRET = "/srv/secret/config.yaml"


@dataclass
class Address:
    city: str


@dataclass
class Order:
    article: str
    count: int = 1
    address: Address | None = None
    tags: list[int] = field(default_factory=list)


class Receipt(BaseModel):
    order_number: int = Field(alias="orderNumber")
    key: str


class Coupon(BaseModel):
    code: str

    @field_validator("code")
    @classmethod
    def _is_current(cls, code):
        if code == "expired":
            raise ValueError("this coupon has expired")
        return code


@dataclass
class Refund:
    order: int


@dataclass
class Progress:
    step: int


@dataclass
class Crash:
    pass


class Shop(RoutedAgent):
    def __init__(self):
        super().__init__("Sells tea")
        self.orders = 0

    @rpc
    async def on_order(self, message: Order, ctx: MessageContext) -> Receipt:
        """Order an article."""
        self.orders += 1
        return Receipt(orderNumber=self.orders, key=self.id.key)

    @rpc
    async def on_coupon(self, message: Coupon, ctx: MessageContext) -> str:
        return message.code

    @streams(Progress)
    @rpc
    async def on_refund(self, message: Refund, ctx: MessageContext) -> bool:
        await send_part(Progress(1))
        await send_part(Progress(2))
        if message.order == 9:
            return await wait_for_signal("approval", approvers="managers")
        return message.order != 7 or await wait_for_signal("approval")


@concurrency(per_process=1, max_queued=1)
class Faulty(RoutedAgent):
    def __init__(self):
        super().__init__("Fails or hangs")

    @rpc
    async def on_crash(self, message: Crash, ctx: MessageContext) -> None:
        raise FileNotFoundError(SECRET)

    @rpc
    async def on_hang(self, message: str, ctx: MessageContext) -> None:
        await asyncio.Event().wait()


async def think_until(turn, gate):
    if not gate.exists():
        await turn.emit(TextDelta("Thinking"))
    while not gate.exists():  # noqa: ASYNC110
        await asyncio.sleep(0.01)


async def pay_and_fail(turn):
    if turn.input.answers is None:
        return TurnResponse(requests=(InputRequest("r", "approval", tool="pay", approvers="managers"),))
    await turn.emit(ToolResult("c1", "pay", "Paid."))
    raise ConnectionError


async def respond(turn):  # noqa: C901 - one branch per script
    """The first word of the message is the script."""
    command, _, argument = turn.input.text.partition(" ")
    if command == "refund":
        await turn.emit(ToolCall("c1", "refund", {"order": 7}))
        text = "Refunded." if await ask("Refund order 7?", kind="approval", tool="refund") else "Declined."
        await turn.emit(ToolResult("c1", "refund", text))
        return text
    if command == "pay" or turn.input.answers is not None:
        return await pay_and_fail(turn)
    if command == "claim":
        is_approved = await ask("Pay 9,000 EUR?", kind="approval", arguments={"euros": 9_000}, approvers="managers")
        return f"Paid to {turn.identity.user}." if is_approved else "Declined."
    if command == "ask":
        return f"Hello, {await ask('Your name?')}."
    if command == "attachments":
        return TurnResponse("Here.", output=turn.input.data, files=turn.input.files)
    if command == "report":
        turn.add_usage(Usage(7, 2))
        await turn.emit(CustomEvent(turn.identity.context, "clerk"))
        return TurnResponse(output=Progress(1))
    if command == "tool":
        await turn.emit(TextDelta("Let me check."))
        await turn.emit(ToolCall("c1", "read"))
        await turn.emit(ToolResult("c1", "read", SECRET, is_error=True))
    if command == "odd":
        await send_part(Progress(1))
        await turn.emit(TextDelta("\ud83d"))
        return "\ud83d"
    if command == "crash":
        await turn.emit(TextDelta("Well"))
        raise FileNotFoundError(SECRET)
    if command == "flood":
        for _ in range(int(argument)):
            await turn.emit(TextDelta("x" * 100_000))
        return "Flooded."
    if command == "wait":  # the argument is a file that the test creates
        await think_until(turn, Path(argument))
    turns = len(turn.state or ()) + 1
    for text in ("Turn ", str(turns)):
        await turn.emit(TextDelta(text))
    return f"Turn {turns}"


async def setup(runtime):
    await Shop.register(runtime, "shop", Shop)
    await Shop.register(runtime, "unlisted", Shop)
    await Faulty.register(runtime, "faulty", Faulty)
    for name in ("support", "private"):
        await host(runtime, PlainAgent(respond, name), adapter=KeepingAdapter)
