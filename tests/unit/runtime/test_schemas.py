"""The schemas of the messages that an agent handles."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import pytest
from autogen_core import MessageContext, RoutedAgent, event, message_handler, rpc
from google.protobuf.struct_pb2 import Struct

from zmqagents.runtime.calls.agent_operations import handler_schemas
from zmqagents.runtime.serialization.registry import PayloadRegistry


@dataclass
class Order:
    """What a customer wants."""

    article: str
    count: int = 1


@dataclass
class Cancelled:
    reason: str


def _is_possible(order: Order, ctx: MessageContext) -> bool:
    return order.count > 0


class Shop(RoutedAgent):
    @rpc(match=_is_possible)
    async def on_order(self, message: Order, ctx: MessageContext) -> None:
        """Sends the article."""

    @message_handler
    async def on_text(self, message: str | int, ctx: MessageContext) -> None: ...

    @event
    async def on_cancelled(self, message: Cancelled, ctx: MessageContext) -> None: ...

    @rpc
    async def on_protobuf(self, message: Struct, ctx: MessageContext) -> None: ...


@pytest.fixture(scope="module")
def schemas() -> dict[str, dict[str, Any]]:
    return {name: one.message for name, one in handler_schemas(Shop, PayloadRegistry()).items()}


def test_messages_of_calls_have_a_schema_and_those_of_events_and_protobuf_have_none(
    schemas: dict[str, dict[str, Any]],
) -> None:
    assert schemas.keys() == {"Order", "str", "int"}
    assert schemas["str"] == {"type": "string"}


def test_schema_of_a_dataclass_has_its_fields_and_the_docstring_of_the_handler(
    schemas: dict[str, dict[str, Any]],
) -> None:
    order = schemas["Order"]
    assert order["description"] == "Sends the article."
    assert order["required"] == ["article"]
    assert order["properties"]["count"]["default"] == 1
