"""One clerk in each framework, whose model calls a tool again unless its prompt shows that the tool has finished.

A user's message is a list of wishes, such as ``<m1 mail refund fail>``. After the tools, "fail" makes the model raise,
and "hold" makes it wait. Effects and prompts go to the conversation's ``Log``, so a worker may be another process.

While the log's last line about the bank is "bank raises" or "bank hangs", ``mail`` and ``refund`` do that after their
effect. The exception fails the turn, except in AgentChat, which shows every error to the model.
"""

import asyncio
import json
import re
import uuid
from functools import partial, wraps

import pytest

from tests.integration.conversations.conformance.script import Call, Log
from zmqagents.conversations import ask

WINDOW_CHARS = 50_000
IN_DOUBT = "may have had its effect"


class BankError(Exception):
    pass


async def _bank_response():
    states = [line for line in Log().lines() if line.startswith("bank ")]
    if states[-1:] == ["bank raises"]:
        raise BankError("the bank has not responded")
    if states[-1:] == ["bank hangs"]:
        await asyncio.Event().wait()


async def mail() -> str:
    """Sends a mail."""
    Log().add("did mail")
    await _bank_response()
    return "Receipt-mail"


async def export() -> str:
    """Returns more than the model can read."""
    Log().add("did export")
    return "Receipt-export " + "17,tea " * 50_000


async def refund() -> str:
    """Needs an approval."""
    Log().add("did refund")
    await _bank_response()
    return "Receipt-refund"


def charge_with(error_class):
    async def charge() -> str:
        """Pays, and then raises or hangs. The framework shows that to the model."""
        Log().add("did charge")
        if error_class is None:
            await asyncio.Event().wait()
        raise error_class("Receipt-charge")

    return charge


async def respond(messages):
    """Returns a call or a text."""
    prompt = repr(messages)
    if len(prompt) > WINDOW_CHARS:
        raise ValueError("the prompt exceeds the context window")
    Log().add(f"prompt {prompt}")
    *_, (name, wishes) = re.findall(r"<(m\d)((?: \w+)*)>", prompt)
    for tool in wishes.split():
        is_known = f"Receipt-{tool}" in prompt or f"{tool} (1 call)" in prompt or f"call-{tool}-{name}" in prompt
        if tool in ("mail", "export", "refund", "charge") and not (is_known or IN_DOUBT in prompt):
            return Call(f"call-{tool}-{name}-{uuid.uuid4().hex[:8]}", tool, {})
    if "fail" in wishes and "repaired" not in Log().lines():
        raise ConnectionError("the provider is overloaded")
    if "hold" in wishes and "repaired" not in Log().lines():
        Log().add("holding")
        await asyncio.Event().wait()
    return f"Answer-{name}"


def pydantic_ai():
    from pydantic_ai import Agent, ModelRetry, Tool
    from pydantic_ai.models.function import DeltaToolCall, FunctionModel

    async def stream(messages, info):
        said = await respond(messages)
        yield said if isinstance(said, str) else {0: DeltaToolCall(said.name, "{}", tool_call_id=said.id)}

    tools = [mail, export, Tool(refund, requires_approval=True), charge_with(ModelRetry)]
    return Agent(FunctionModel(stream_function=stream), tools=tools)


def langgraph():
    from langchain.agents import create_agent
    from langchain.agents.middleware import HumanInTheLoopMiddleware
    from langchain_core.language_models import BaseChatModel
    from langchain_core.messages import AIMessage
    from langchain_core.outputs import ChatGeneration, ChatResult
    from langchain_core.tools import StructuredTool, ToolException

    class Model(BaseChatModel):
        @property
        def _llm_type(self):
            return "scripted"

        def _generate(self, *args, **options):
            raise NotImplementedError

        def bind_tools(self, tools, **options):
            return self

        async def _agenerate(self, messages, *args, **options):
            said = await respond(messages)
            calls = [] if isinstance(said, str) else [{"id": said.id, "name": said.name, "args": {}}]
            usage = {"input_tokens": 1, "output_tokens": 1, "total_tokens": 2}
            message = AIMessage("" if calls else said, tool_calls=calls, usage_metadata=usage)
            return ChatResult(generations=[ChatGeneration(message=message)])

    charge = StructuredTool.from_function(coroutine=charge_with(ToolException), handle_tool_error=True)
    return create_agent(
        Model(), [mail, export, refund, charge], middleware=[HumanInTheLoopMiddleware({"refund": True})]
    )


def openai_agents():
    agents = pytest.importorskip("agents")
    from agents.testing import assistant_message, function_call
    from openai.types.responses import Response, ResponseCompletedEvent, ResponseTextDeltaEvent

    class Model(agents.Model):
        get_response = None

        async def stream_response(self, instructions, items, *args, **options):
            said = await respond(items)
            if isinstance(said, str):
                yield ResponseTextDeltaEvent.construct(type="response.output_text.delta", delta=said)
                item = assistant_message(said, item_id=uuid.uuid4().hex)
            else:
                item = function_call(said.name, {}, call_id=said.id)
            response = Response.construct(id="response", output=[item])
            yield ResponseCompletedEvent.construct(type="response.completed", response=response)

    agents.set_tracing_disabled(disabled=True)
    tool = partial(agents.function_tool, failure_error_function=None)
    tools = [tool(mail), tool(export), tool(refund, needs_approval=True)]
    charge = agents.function_tool(charge_with(None), timeout=0.2, timeout_error_function=lambda *_: "Receipt-charge")
    return agents.Agent("clerk", model=Model(), tools=[*tools, charge])


def agentchat():
    from autogen_agentchat.agents import AssistantAgent
    from autogen_core import FunctionCall
    from autogen_core.models import CreateResult, RequestUsage
    from autogen_core.tools import FunctionTool
    from autogen_ext.models.replay import ReplayChatCompletionClient

    class Model(ReplayChatCompletionClient):
        async def create(self, messages, **options):
            said = await respond(messages)
            content = said if isinstance(said, str) else [FunctionCall(said.id, "{}", said.name)]
            return CreateResult(finish_reason="stop", content=content, usage=RequestUsage(1, 1), cached=False)

    async def refund_if_approved() -> str:
        return await refund() if await ask("Refund?", kind="approval", tool="refund", arguments={}) else "denied"

    model = Model([], model_info={**Model([]).model_info, "function_calling": True})
    tools = [mail, export, FunctionTool(refund_if_approved, "Refunds", name="refund"), charge_with(TimeoutError)]
    return AssistantAgent("clerk", model, tools=tools, max_tool_iterations=10)


def agent_framework():
    framework = pytest.importorskip("agent_framework")

    class Client(framework.FunctionInvocationLayer, framework.ChatMiddlewareLayer, framework.BaseChatClient):
        def _inner_get_response(self, *, messages, stream, options, **others):
            return self._build_response_stream(self._updates(messages))

        async def _updates(self, messages):
            said = await respond(json.dumps([message.to_dict() for message in messages]))
            if isinstance(said, str):
                content = framework.Content.from_text(said)
            else:
                content = framework.Content.from_function_call(said.id, said.name, arguments={})
            yield framework.ChatResponseUpdate(role="assistant", contents=[content])

    def tool(function, **options):
        @wraps(function)
        async def call():
            try:
                return await function()
            except BankError as error:
                raise framework.MiddlewareFailure(str(error)) from error

        return framework.tool(call, **options)

    tools = [tool(mail), tool(export), tool(refund, approval_mode="always_require")]
    client = Client(function_invocation_configuration={"include_detailed_errors": True})
    return framework.Agent(client, tools=[*tools, framework.tool(charge_with(TimeoutError))])


CLERKS = {make.__name__: make for make in (pydantic_ai, langgraph, openai_agents, agentchat, agent_framework)}
