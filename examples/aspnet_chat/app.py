"""Hosts a Pydantic AI agent whose tool calls the C# agent.

Run it with: zmqagents run examples.aspnet_chat.app:setup --cluster tea-shop
"""

import asyncio
import json
import os
import re
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import date
from decimal import Decimal

from autogen_core import AgentId
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, SpanProcessor, TracerProvider
from pydantic_ai import Agent
from pydantic_ai.messages import ModelMessage, ToolReturnPart, UserPromptPart
from pydantic_ai.models.function import AgentInfo, DeltaToolCall, DeltaToolCalls, FunctionModel

from zmqagents import JsonSerializer, ZmqAgentRuntime
from zmqagents.conversations import host


@dataclass
class FindOrder:
    number: int


@dataclass
class Order:
    number: int
    item: str
    total: Decimal
    delivery_date: date


async def setup(runtime: ZmqAgentRuntime) -> None:
    async def find_order(number: int) -> str:
        """Look up one of the customer's orders."""
        order = await runtime.send_message(FindOrder(number), AgentId("orders", str(number)))
        if order is None:
            return f"You have no order {number}."
        return f"Order {number}, {order.item} for ${order.total}, arrives on {order.delivery_date}."

    name = os.environ.get("OPENAI_MODEL")
    model = f"openai-chat:{name}" if name else FunctionModel(stream_function=scripted)
    agent = Agent(model, instructions="You help the customers of a tea shop.", tools=[find_order])
    runtime.add_message_serializer(JsonSerializer(Order))  # no handler here names this class
    await host(runtime, agent, name="support")


async def scripted(messages: list[ModelMessage], _: AgentInfo) -> AsyncIterator[str | DeltaToolCalls]:
    """Stand in for a model: look up the order whose number the user writes, and repeat the result."""
    last = messages[-1].parts[-1]
    if isinstance(last, UserPromptPart) and (number := re.search(r"\d{1,9}", str(last.content))):
        yield {0: DeltaToolCall("find_order", json.dumps({"number": int(number[0])}))}
        return
    text = str(last.content) if isinstance(last, ToolReturnPart) else "What is the number of your order?"
    for word in re.findall(r"\s*\S+", text):
        await asyncio.sleep(0.1)
        yield word


class SpanPrinter(SpanProcessor):
    """Stands in for your exporter."""

    def on_end(self, span: ReadableSpan) -> None:
        print(f"trace {span.context.trace_id:032x}: {span.kind.name.title()} {span.name}", flush=True)


provider = TracerProvider()
provider.add_span_processor(SpanPrinter())
trace.set_tracer_provider(provider)
