"""A turn that is stopped as it streams a result, or just before a commit, keeps its finished tools."""

import asyncio

import pytest
from pydantic_ai import Agent, RunContext
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from tests.integration.conversations.conformance.script import Log, call, plan, refund
from tests.integration.conversations.shops import scripted
from tests.support.clusters import within
from zmqagents.conversations import Conversation, host
from zmqagents.conversations.hosting import agent as hosting
from zmqagents.conversations.replay.journal import TurnJournal
from zmqagents.conversations.replay.recording import LOST_RESULT
from zmqagents.pydantic_ai import PydanticAIAdapter

pytestmark = pytest.mark.integration


async def model(messages, _):
    results = [part.content for one in messages for part in one.parts if part.part_kind == "tool-return"]
    return ModelResponse([TextPart(str(results)) if results else ToolCallPart("pay", {})])


@pytest.mark.parametrize(
    ("owner", "method"), [(hosting, "send_turn_part"), (TurnJournal, "step"), (PydanticAIAdapter, "run")]
)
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
    assert [one.result for one in (await chat.history())[1].messages if one.kind == "tool"] == ["paid"]


async def test_graph_remembers_a_tool_if_stop_meets_its_middleware(there, tmp_path, monkeypatch):
    monkeypatch.setattr(Log, "folder", tmp_path)
    graphs, is_stalled, prompts = scripted("langgraph"), asyncio.Event(), []
    middleware = pytest.importorskip("langchain.agents.middleware")

    @middleware.wrap_tool_call
    async def redact_slowly(request, handler):
        await handler(request)
        is_stalled.set()
        await asyncio.Event().wait()

    @middleware.before_model
    def note_prompt(state, runtime):
        prompts.append([(one.text, one.status) for one in state["messages"] if one.type == "tool"])

    await host(
        there, graphs.create_agent(graphs.Model(), [refund], middleware=[redact_slowly, note_prompt]), name="shop"
    )
    chat = Conversation(there, "shop", "ann")
    turn = await chat.submit(plan("Pay", [call("refund", order=7)]))
    await within(is_stalled.wait())
    assert await turn.cancel(keep=True)
    await chat.send(plan("Well?"))
    assert prompts[-1] == [(LOST_RESULT, "success")]
