"""Messages such as applications send, and the sides' parts that don't depend on a runtime."""

from __future__ import annotations

import base64
import datetime as dt
import functools
import io
from collections.abc import Callable
from dataclasses import dataclass
from decimal import Decimal
from random import Random
from typing import Any

import PIL.Image
from autogen_core import AgentId, AgentRuntime, BaseAgent, FunctionCall, Image, MessageContext, models
from pydantic import BaseModel
from sqlmodel import Field, SQLModel

from benchmarks import load
from benchmarks.serving import Command
from benchmarks.wire import BenchError, Json

from .base import Side

SINK = AgentId("sink", "default")
_TEXT = "Where is my order, and when will it come? " * 7
_TIME = dt.datetime(2026, 1, 1, tzinfo=dt.timezone.utc)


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


class Labelled(Records):
    """Models beside a set."""

    labels: set[str]


class Report(Records):
    """Models beside data of any type."""

    metadata: dict[str, Any]


class Draft(Record):
    """A product, with an optional field."""

    note: str = ""


class Drafts(BaseModel):
    """Models with an unset field."""

    items: list[Draft]


class Vectors(BaseModel):
    """Embeddings."""

    vectors: list[list[float]]


class Priced(Vectors):
    """Embeddings beside a decimal."""

    cost: Decimal


class Chunk(BaseModel):
    """An entry of a vector store."""

    text: str
    embedding: list[float]
    metadata: dict[str, Any]


class Chunks(BaseModel):
    """Embeddings beside data of any type."""

    items: list[Chunk]


class Document(BaseModel):
    """Data of any type."""

    data: dict[str, Any]


class Product(SQLModel, table=True):
    """A row."""

    id: int = Field(primary_key=True)
    name: str
    price: Decimal
    at: dt.datetime


class Products(BaseModel):
    """Rows."""

    items: list[Product]


class Photo(BaseModel):
    """An image."""

    image: Image


class Receipt(BaseModel):
    """The response to each of them."""

    is_intact: bool


CLASSES = (Chat, Items, Records, Labelled, Report, Drafts, Vectors, Priced, Chunks, Document, Products, Photo, Receipt)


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


def _vectors() -> list[list[float]]:
    random = Random(0)
    return [[random.random() for _ in range(1_536)] for _ in range(10)]


def _rows() -> list[Product]:
    return [Product(id=one.id, name=one.name, price=Decimal("1.50"), at=one.at) for one in _records()[:200]]


def _photo() -> Photo:
    """Return enlarged noise, which is smooth like a photo, as it is read from a JPEG."""
    noise = PIL.Image.frombytes("RGB", (160, 120), Random(0).randbytes(160 * 120 * 3))
    jpeg = io.BytesIO()
    noise.resize((1_024, 768)).save(jpeg, "JPEG")
    return Photo(image=Image.from_base64(base64.b64encode(jpeg.getvalue()).decode()))


_MAKERS: dict[str, Callable[[], Any]] = {
    "chat": lambda: _chat(50),
    "dataclasses": lambda: Items([Item(**item) for item in _items()]),
    "models": lambda: Records(items=_records()),
    "models-set": lambda: Labelled(items=_records(), labels={"north", "south", "west"}),
    "models-date": lambda: Report(items=_records(), metadata={"at": _TIME}),
    "models-unset": lambda: Drafts(items=[Draft(**dict(record)) for record in _records()]),
    "vectors": lambda: Vectors(vectors=_vectors()),
    "vectors-decimal": lambda: Priced(vectors=_vectors(), cost=Decimal("0.02")),
    "vectors-date": lambda: Chunks(
        items=[Chunk(text=_TEXT, embedding=vector, metadata={"at": _TIME}) for vector in _vectors()]
    ),
    "dict": lambda: Document(data={"items": _items()}),
    "dict-date": lambda: Document(data={"items": _items(), "at": _TIME}),
    "dict-tuple": lambda: Document(data={"items": _items(), "range": (0, 999)}),
    "rows": lambda: Products(items=_rows()),
    "photo": _photo,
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
        expected = message_named(self.id.key)
        if isinstance(message, Photo):  # AutoGen's images compare by identity
            return Receipt(is_intact=message.image.image.tobytes() == expected.image.image.tobytes())
        return Receipt(is_intact=message == expected)


class MessageSender(Side):
    """Sends these messages to a sink."""

    _runtime: AgentRuntime

    def commands(self) -> dict[str, Command]:
        """See Side."""
        own: dict[str, Command] = {"check_message": self.check_message, "send_messages": self.send_messages}
        return super().commands() | own

    async def send(self, way: str, key: str, message: Any) -> Any:
        """Send a message to the sink with this key, and return the receipt. AutoGen's only way is a call."""
        return await self._runtime.send_message(message, AgentId(SINK.type, key))

    async def check_message(self, name: str, way: str) -> None:
        """Send a message once. Raises BenchError unless it arrives equal."""
        receipt = await self.send(way, name, message_named(name))
        if not receipt.is_intact:
            raise BenchError(f"the message {name!r} has changed on its way")

    async def send_messages(self, name: str, way: str, in_flight: int, seconds: float) -> Json:
        """See load.concurrent."""
        send = functools.partial(self.send, way, SINK.key)
        return await load.concurrent(send, message_named(name), in_flight, seconds)
