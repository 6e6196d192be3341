"""Messages of this suite, defined at module level so that another process can deserialize them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from autogen_core import AgentId, MessageContext
from pydantic import BaseModel


@dataclass
class Text:
    content: str


@dataclass
class Number:
    value: int


class Line(BaseModel):
    """One line of an Order."""

    item: str
    count: int


class Order(BaseModel):
    """A nested Pydantic message."""

    lines: list[Line]


@dataclass
class Received:
    """What a handler saw, recorded for the test; never sent as a message."""

    agent: AgentId
    message: Any
    ctx: MessageContext
