"""Forks hosts of one agent in Pydantic AI and in LangGraph. Its model refunds unless it remembers having done so."""

import asyncio
import json
import os
from pathlib import Path

from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from pydantic_ai import Agent, Tool
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.usage import RequestUsage

from tests.integration.conversations.conformance.script import Log
from tests.integration.programs.forking import fork_on_command
from tests.integration.programs.reporting import report
from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import ask, host

os.environ.update(LANGSMITH_TRACING_V2="false", LANGCHAIN_TRACING_V2="false", PYDANTIC_AI_NO_BANNER="1")


async def refund() -> str:
    """Refund the order."""
    Log().add("refund")
    return "<refunded>"


async def slow() -> str:
    """Never ends."""
    Log().add("stuck")
    await asyncio.Event().wait()


async def confirm() -> str:
    """Ask the user."""
    return str(await ask("Sure?", kind="approval"))


async def close_account() -> str:
    """Needs an approval."""
    Log().add("closed")
    return "<closed>"


async def decide(said, results):
    """The names of the tools to call, or a text. The last message says what follows the refund."""
    Log().add("model")
    then = said[-1]
    if "<refunded>" not in results:
        return ["refund", "slow"] if then == "slow" else ["refund"]
    if then in ("confirm", "close_account"):
        return [then]
    if then in ("hang", "fail"):
        Log().add("stuck")
        await (asyncio.Event().wait() if then == "hang" else asyncio.sleep(0))
        raise ConnectionError
    return json.dumps([said, [one for one in results if one.startswith("<")]])


async def pydantic_model(messages, info):
    parts = [part for message in messages for part in message.parts]
    said = [part.content for part in parts if part.part_kind == "user-prompt"]
    results = [part for part in parts if part.part_kind in ("tool-return", "retry-prompt")]
    calls = [part for part in parts if part.part_kind == "tool-call"]
    assert sorted(one.tool_call_id for one in calls) == sorted(one.tool_call_id for one in results), "as providers do"
    decided = await decide(said, [str(one.content) for one in results])
    parts = [TextPart(decided)] if isinstance(decided, str) else [ToolCallPart(name, {}) for name in decided]
    return ModelResponse(parts, usage=RequestUsage(input_tokens=10, output_tokens=1))


class GraphModel(BaseChatModel):
    @property
    def _llm_type(self):
        return "scripted"

    def bind_tools(self, tools, **options):
        return self

    def _generate(self, *args, **options):
        raise NotImplementedError

    async def _agenerate(self, messages, *args, **options):
        results = [one for one in messages if one.type == "tool"]
        calls = [call["id"] for one in messages for call in getattr(one, "tool_calls", ())]
        assert sorted(calls) == sorted(one.tool_call_id for one in results), "as providers do"
        decided = await decide([one.text for one in messages if one.type == "human"], [one.text for one in results])
        text, names = (decided, []) if isinstance(decided, str) else ("", decided)
        message = AIMessage(
            text,
            tool_calls=[{"id": f"{name}-{len(messages)}", "name": name, "args": {}} for name in names],
            usage_metadata={"input_tokens": 10, "output_tokens": 1, "total_tokens": 11},
        )
        return ChatResult(generations=[ChatGeneration(message=message)])


TOOLS = [refund, slow, confirm]
AGENTS = {
    "pydantic_ai": Agent(FunctionModel(pydantic_model), tools=[*TOOLS, Tool(close_account, requires_approval=True)]),
    "langgraph": create_agent(
        GraphModel(), [*TOOLS, close_account], middleware=[HumanInTheLoopMiddleware({"close_account": True})]
    ),
}


async def serve(settings, logs):
    Log.folder = Path(logs)
    runtime = ZmqAgentRuntime(**settings)
    for name, agent in AGENTS.items():
        await host(runtime, agent, name=name, stream=False)
    await runtime.start()
    report("fork", value=os.getpid())
    await runtime.wait_until_stopped()


fork_on_command(serve)
