"""Messages such as applications send, and the sides' parts that don't depend on a runtime."""

from __future__ import annotations

import datetime as dt
import functools
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Any

from autogen_core import (
    AgentId,
    AgentRuntime,
    BaseAgent,
    FunctionCall,
    MessageContext,
    TopicId,
    TypeSubscription,
    models,
)
from pydantic import BaseModel

from benchmarks import load
from benchmarks.serving import Command
from benchmarks.wire import BenchError, Json

from .base import Side

SINK = AgentId("sink", "default")
CHATS = TopicId("chats", "default")
SUBSCRIBERS = tuple(f"subscriber-{index}" for index in range(10))
_TEXT = "Where is my order, and when will it come? " * 7
_TIME = dt.datetime(2026, 1, 1, tzinfo=dt.UTC)


class Chat(BaseModel):
    """A model's context."""

    messages: list[models.LLMMessage]


@dataclass
class Item:
    """A product."""

    id: int
    name: str
    price: float
    tags: list[str]


@dataclass
class Items:
    """Dataclasses."""

    items: list[Item]


class Record(BaseModel):
    """A product, with a time."""

    id: int
    name: str
    price: float
    tags: list[str]
    at: dt.datetime


class Records(BaseModel):
    """Models."""

    items: list[Record]


class PostalAddress(BaseModel):
    """Where a customer lives."""

    street: str
    city: str
    postcode: str
    country: str = "US"


class Customer(BaseModel):
    """Who pays an invoice."""

    id: int
    name: str
    address: PostalAddress
    email: str | None = None


class Line(BaseModel):
    """A product on an invoice."""

    product: str
    price: float
    quantity: int = 1
    discount: float = 0.0


class Invoice(BaseModel):
    """A model with models in it."""

    number: str
    issued: dt.date
    customer: Customer
    lines: list[Line]
    currency: str = "USD"
    note: str | None = None


class Invoices(BaseModel):
    """Nested models."""

    invoices: list[Invoice]


class Vectors(BaseModel):
    """Embeddings."""

    vectors: list[list[float]]


class Receipt(BaseModel):
    """The response to each of them."""

    is_intact: bool


CLASSES = (Chat, Invoices, Items, Records, Vectors, Receipt)


def _chat(length: int) -> Chat:
    messages: list[models.LLMMessage] = []
    while len(messages) < length:
        call = FunctionCall(f"call-{len(messages)}", '{"order": 1}', "find")
        result = models.FunctionExecutionResult(content=_TEXT, call_id=call.id, name=call.name)
        messages += [
            models.UserMessage(content=_TEXT, source="user"),
            models.AssistantMessage(content=[call], source="shop"),
            models.FunctionExecutionResultMessage(content=[result]),
            models.AssistantMessage(content=_TEXT, source="shop"),
        ]
    return Chat(messages=messages[:length])


def _items() -> list[dict[str, Any]]:
    return [{"id": n, "name": f"item {n}", "price": n * 0.37, "tags": ["new", "red"]} for n in range(1_000)]


def _records() -> list[Record]:
    return [Record(**item, at=_TIME + dt.timedelta(minutes=item["id"])) for item in _items()]


def _invoices() -> Invoices:
    """Return 100 invoices of two to four lines. Each field with a default is set in about half of its models."""
    random = Random(0)

    def some(**fields: Any) -> dict[str, Any]:
        return {name: value for name, value in fields.items() if random.random() < 0.5}

    invoices = []
    for n in range(100):
        address = PostalAddress(street=f"{n} Main Street", city="Springfield", postcode="62701", **some(country="CA"))
        customer = Customer(id=n, name=f"Customer {n}", address=address, **some(email=f"customer{n}@example.com"))
        lines = [
            Line(product=f"Kettle {line}", price=19.5 + line, **some(quantity=2, discount=0.1))
            for line in range(random.randint(2, 4))
        ]
        optional = some(currency="CAD", note="Leave it at the door")
        invoices.append(Invoice(number=f"INV-{n:05}", issued=_TIME.date(), customer=customer, lines=lines, **optional))
    return Invoices(invoices=invoices)


def _vectors() -> list[list[float]]:
    random = Random(0)
    return [[random.random() for _ in range(1_536)] for _ in range(10)]


_MAKERS: dict[str, Callable[[], Any]] = {
    "chat": lambda: _chat(50),
    "long-chat": lambda: _chat(400),
    "invoices": _invoices,
    "dataclasses": lambda: Items([Item(**item) for item in _items()]),
    "models": lambda: Records(items=_records()),
    "vectors": lambda: Vectors(vectors=_vectors()),
}


@functools.cache
def message_named(name: str) -> Any:
    """Return that message, which is the same in every process."""
    return _MAKERS[name]()


class Sink(BaseAgent):
    """Takes any message. An agent whose key is the name of a message compares what it gets with that one."""

    def __init__(self) -> None:
        super().__init__("Takes messages")

    async def on_message_impl(self, message: Any, ctx: MessageContext) -> Receipt:
        """Answer one call."""
        if self.id.key == SINK.key:
            return Receipt(is_intact=True)
        return Receipt(is_intact=message == message_named(self.id.key))


class Subscriber(BaseAgent):
    """Takes chats as events. It compares the first with the one that was published."""

    def __init__(self, report: Callable[[str], None]) -> None:
        super().__init__("Takes events")
        self._report = report
        self._has_compared = False

    async def on_message_impl(self, message: Any, ctx: MessageContext) -> None:
        """Report the event's id; for a chat that has changed, an id that nobody expects."""
        is_intact = self._has_compared or message == message_named("chat")
        self._has_compared = True
        self._report(ctx.message_id if is_intact else "changed")


async def register_receivers(runtime: AgentRuntime, inbox: load.Inbox) -> None:
    """Register the sink and the subscribers. An event is added to the inbox once they all have it."""
    deliveries = Counter[str]()

    def report(message_id: str) -> None:
        deliveries[message_id] += 1
        if deliveries[message_id] == len(SUBSCRIBERS):
            del deliveries[message_id]
            inbox.add(message_id)

    await Sink.register(runtime, SINK.type, Sink)
    for agent_type in SUBSCRIBERS:
        await Subscriber.register(runtime, agent_type, lambda: Subscriber(report))
        await runtime.add_subscription(TypeSubscription(CHATS.type, agent_type))


class MessageSender(Side):
    """Sends these messages to a sink, and publishes chats."""

    _runtime: AgentRuntime

    def commands(self) -> dict[str, Command]:
        """See Side."""
        own: dict[str, Command] = {"check_message": self.check_message, "send_messages": self.send_messages}
        return super().commands() | own

    async def send(self, way: str, key: str, message: Any) -> Any:
        """Send a message to the sink with this key, and return the receipt. AutoGen's only way is a call."""
        return await self._runtime.send_message(message, AgentId(SINK.type, key))

    async def publish(self, message_id: str) -> None:
        """See Caller."""
        await self._runtime.publish_message(message_named("chat"), CHATS, message_id=message_id)

    async def check_message(self, name: str, way: str) -> None:
        """Send a message once. Raises BenchError unless it arrives equal."""
        receipt = await self.send(way, name, message_named(name))
        if not receipt.is_intact:
            raise BenchError(f"the message {name!r} has changed on its way")

    async def send_messages(self, name: str, way: str, in_flight: int, seconds: float) -> Json:
        """See load.concurrent."""
        send = functools.partial(self.send, way, SINK.key)
        return await load.concurrent(send, message_named(name), in_flight, seconds)
