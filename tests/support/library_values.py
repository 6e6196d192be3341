"""Real libraries' classes that programs use as messages, or inside them."""

import datetime as dt
import enum
from dataclasses import dataclass, fields
from decimal import Decimal
from typing import Any
from uuid import UUID

import pydantic
from anthropic.types import MessageParam
from openai.types.chat import ChatCompletionMessageParam
from pydantic import BaseModel
from sqlalchemy import JSON
from sqlalchemy.orm import registry
from sqlmodel import Field, Relationship, SQLModel

NOON = dt.datetime(2026, 3, 4, 12, tzinfo=dt.timezone(dt.timedelta(hours=2)))
REFUND = {"id": "1", "type": "function", "function": {"name": "refund", "arguments": "{}"}}
OPENAI_CHAT = [
    {"role": "system", "content": "Be brief."},
    {"role": "user", "content": [{"type": "text", "text": "Refund my order."}]},
    {"role": "assistant", "tool_calls": [REFUND]},
    {"role": "tool", "tool_call_id": "1", "content": ""},
]
ANTHROPIC_CHAT = [
    {"role": "user", "content": "Refund my order."},
    {"role": "assistant", "content": [{"type": "tool_use", "id": "1", "name": "refund", "input": {"order": 7}}]},
    {
        "role": "user",
        "content": [{"type": "tool_result", "tool_use_id": "1", "content": [{"type": "text", "text": "Done"}]}],
    },
]


class Table(SQLModel, registry=registry()):
    """Keeps these tables out of the global metadata."""


class Payment(enum.Enum):
    OPEN = "open"
    PAID = "paid"


class Buyer(Table, table=True):
    id: int = Field(primary_key=True)
    invoices: list[Invoice] = Relationship(back_populates="buyer")


class Invoice(Table, table=True):
    id: UUID = Field(primary_key=True)
    price: Decimal = Decimal(0)
    payment: Payment = Payment.OPEN
    due: dt.date | None = None
    sent_at: dt.datetime | None = None
    term: dt.timedelta | None = None
    tags: list[str] = Field(default_factory=list, sa_type=JSON)
    buyer_id: int | None = Field(None, foreign_key="buyer.id")
    buyer: Buyer | None = Relationship(back_populates="invoices")


class Scan(Table, table=True):
    """Plain JSON can't hold it."""

    id: int = Field(primary_key=True)
    price: Decimal
    image: bytes


class Quote(SQLModel):
    """Has no table."""

    price: Decimal
    image: bytes


class Address(BaseModel):
    post_code: str = pydantic.Field("", alias="postCode")


class Bargain(SQLModel):
    """Has no table, and aliases for a front end."""

    unit_price: Decimal = pydantic.Field(Decimal(0), validation_alias="unitPrice")
    address: Address | None = None


class Offers(BaseModel):
    offers: list[Bargain]


class Delivery(Table, table=True):
    id: int = Field(primary_key=True)
    address: Address = Field(sa_type=JSON)


class OpenAIPrompt(BaseModel):
    messages: list[ChatCompletionMessageParam]


class AnthropicPrompt(BaseModel):
    messages: list[MessageParam]


class Reminder(BaseModel):
    invoices: list[Invoice]
    by_name: dict[str, Invoice | None]
    anything: Any


@dataclass
class Parcel:
    invoice: Invoice
    prompt: OpenAIPrompt
    messages: list[ChatCompletionMessageParam]


def invoice(**changes):
    usual = {"id": UUID(int=7), "price": Decimal("12.50"), "payment": Payment.PAID, "tags": ["tea"]}
    return Invoice(**usual | {"due": NOON.date(), "sent_at": NOON, "term": dt.timedelta(days=1, hours=2)} | changes)


def offer():
    return Bargain(unitPrice=3, address=Address(postCode="1010"))


def chat():
    return OpenAIPrompt(messages=OPENAI_CHAT)


def contents_of(value):
    """Return the value as nested lists that name each class. Pydantic's iterators count as lists, and are used up."""
    if isinstance(value, BaseModel):
        members = {name: getattr(value, name) for name in type(value).model_fields} | (value.model_extra or {})
    elif hasattr(value, "__dataclass_fields__"):
        members = {name: getattr(value, name) for name in value.__dataclass_fields__}
        # A default of 0 arrives as 0.0, as declared.
        members |= {field.name: float(members[field.name]) for field in fields(value) if field.type in (float, "float")}
    elif isinstance(value, dict):
        members = value
    elif isinstance(value, list) or type(value).__name__ == "ValidatorIterator":
        return [contents_of(item) for item in value]
    else:
        return type(value), value
    return type(value), {name: contents_of(member) for name, member in members.items()}
