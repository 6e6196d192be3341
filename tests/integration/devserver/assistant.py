"""A Pydantic AI agent with a scripted model. Tests copy it to ``app.py``, and edit it."""

import asyncio
from pathlib import Path

from pydantic_ai import Agent
from pydantic_ai.messages import ToolReturnPart
from pydantic_ai.models.function import DeltaToolCall, FunctionModel

from tests.integration.devserver.parrot import Cart
from zmqagents.conversations import ask, host

MODEL = "old"
PRICES = {}


async def stream(messages, info):
    last = messages[-1].parts[-1]
    if isinstance(last, ToolReturnPart) and Path("broken").exists():  # noqa: ASYNC240
        raise ConnectionError("the model is down")
    if isinstance(last, ToolReturnPart):
        yield str(last.content)
    elif not isinstance(last.content, str):
        yield f"The file says {last.content[1].data.decode()}"
    elif last.content in {tool.name for tool in info.function_tools}:
        yield {0: DeltaToolCall(last.content, '{"order": 17}')}
    else:
        yield f"{MODEL}: "
        while Path("paused").exists():  # noqa: ASYNC110, ASYNC240
            await asyncio.sleep(0.02)
        yield last.content


agent = Agent(FunctionModel(stream_function=stream), name="support")


@agent.tool_plain
async def price(order: int) -> str:
    return f"It costs {PRICES[order]}"


@agent.tool_plain(requires_approval=True)
async def ship(order: int) -> str:
    Path("shipping").touch()  # noqa: ASYNC240
    while Path("paused").exists():  # noqa: ASYNC110, ASYNC240
        await asyncio.sleep(0.02)
    return f"Shipped {order}"


@agent.tool_plain
async def refund(order: int) -> str:
    reason = await ask("Why?")
    is_approved = await ask(f"Refund {order}, as it is {reason}?", kind="approval", approvers="managers")
    return "Refunded" if is_approved else "Not refunded"


async def setup(runtime):
    await host(runtime, agent)
    await Cart.register(runtime, "cart", Cart)
