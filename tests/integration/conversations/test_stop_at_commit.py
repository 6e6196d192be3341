"""A turn that is stopped just before the commit of a step, or its own, keeps its finished tools."""

import asyncio

import pytest
from pydantic_ai import Agent, RunContext
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from tests.integration.clusters import within
from zmqagents.conversations import Conversation, host
from zmqagents.conversations.replay.journal import TurnJournal
from zmqagents.pydantic_ai import PydanticAIAdapter

pytestmark = pytest.mark.integration


async def model(messages, _):
    results = [part.content for one in messages for part in one.parts if part.part_kind == "tool-return"]
    return ModelResponse([TextPart(str(results)) if results else ToolCallPart("pay", {})])


@pytest.mark.parametrize(("owner", "method"), [(TurnJournal, "step"), (PydanticAIAdapter, "run")])
async def test_model_remembers_a_tool_if_stop_meets_a_commit(cluster, tmp_path, monkeypatch, owner, method):
    payments, is_stalled, original = [], asyncio.Event(), getattr(owner, method)

    async def pay(ctx: RunContext) -> str:
        payments.append("paid")
        ctx.deps["spent"] += 5
        return "paid"

    async def stall_once(*arguments, **options):
        result = await original(*arguments, **options)
        if payments and not is_stalled.is_set():
            is_stalled.set()
            await asyncio.Event().wait()
        return result

    monkeypatch.setattr(owner, method, stall_once)
    runtime = await cluster.host(state=f"sqlite://{tmp_path}/chats.db")
    deps = []

    def options(turn):
        deps.append({"spent": 0})
        return {"deps": deps[-1]}

    agent = Agent(FunctionModel(model), tools=[pay])
    await host(runtime, agent, name="shop", stream=False, options=options, persisted_fields=["spent"])
    chat = Conversation(runtime, "shop", "ann")
    turn = await chat.submit("Pay")
    await within(is_stalled.wait())
    assert await turn.cancel(keep=True)
    assert ((await chat.send("Well?")).text, payments, deps[-1]) == ("['paid']", ["paid"], {"spent": 5})
