"""The agent behind the React page. Its model is scripted, so that it needs no API key."""

import asyncio
import json
import os
import re
import secrets
from collections.abc import AsyncIterator

from pydantic_ai import Agent
from pydantic_ai.messages import ModelMessage
from pydantic_ai.models.function import AgentInfo, DeltaToolCall, DeltaToolCalls, FunctionModel

from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import ask, host

FIRST_LARGE_ORDER = 1000
WORD_S = 0.2
GREETING = (
    "Hello! I am a scripted model, and I write slowly. That gives you time to press Stop, to reload this page, "
    "or to kill my worker. After a reload or a crash, you still get this whole answer, and only once."
)

failed_texts: set[str] = set()


async def ask_for_order() -> str:
    """Ask the customer which order to refund."""
    return f"Refund order {await ask('What is the number of your order?')}"


async def refund(order: int) -> str:
    """Refund an order."""
    approvers = "managers" if order >= FIRST_LARGE_ORDER else None
    if not await ask(f"Refund order {order}?", kind="approval", approvers=approvers):
        return f"Order {order} stays as it is."
    print(f"Paying for order {order}", flush=True)  # for a real payment, see docs/conversations.md#turns-are-atomic
    return f"Order {order} is refunded, with the receipt {secrets.token_hex(3)}."


async def scripted_model(messages: list[ModelMessage], _: AgentInfo) -> AsyncIterator[str | DeltaToolCalls]:
    """Call a tool if the last message asks for a refund. Otherwise greet, or repeat the tool's result."""
    last = messages[-1].parts[-1]
    text = str(last.content)
    if re.search(r"\brefund\b", text.lower()):
        if order := re.search(r"\d{1,9}", text):
            yield {0: DeltaToolCall("refund", json.dumps({"order": int(order[0])}))}
        else:
            yield {0: DeltaToolCall("ask_for_order", "{}")}
        return
    if text.startswith("Order 13 is refunded") and text not in failed_texts:
        failed_texts.add(text)
        raise ConnectionError("the provider fails once after each refund of order 13")
    for word in re.findall(r"\S+\s*", GREETING if last.part_kind == "user-prompt" else text):
        await asyncio.sleep(WORD_S)
        yield word


agent = Agent(FunctionModel(stream_function=scripted_model), tools=[ask_for_order, refund])  # put your model here


async def setup(runtime: ZmqAgentRuntime) -> None:
    await host(runtime, agent, name="support", answer_timeout_s=120, keep_failed=True)
    print(f"To crash this worker: kill -9 {os.getpid()}", flush=True)
