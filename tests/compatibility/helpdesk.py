"""The same support agent in each framework, written against the public API of release 0.3.0 alone.

A user's message lists the tools that the model calls: "lookup,stock refund" is two calls at once, and then a third. The
model then reports all messages and the turn's results. Each finished model call and tool call is appended to a log.
"""

import asyncio
import json
import re
import uuid
from importlib.util import find_spec
from pathlib import Path

from zmqagents.conversations import Conversation, ask, current_turn, host

FRAMEWORKS = ["agentchat", "pydantic_ai", "langgraph", *(["agent_framework"] if find_spec("agent_framework") else [])]


class Desk:
    """The behaviour of the model and the tools. Unless ``is_repaired``, the tool ``ship`` never returns."""

    def __init__(self, log, *, is_repaired):
        self._log = Path(log)
        self._is_repaired = is_repaired
        self.stuck = set()
        """The conversations that are inside ``ship``."""

    def record(self, what):
        with self._log.open("a") as file:
            file.write(f"{current_turn().conversation} {what}\n")
        return f"<{what}>"

    def respond(self, said, results):
        """The model's next calls as ``{id: tool}``, or its text."""
        self.record(f"model-{len(said)}-{len(results)}")
        called = 0
        for tools in (one.split(",") for one in said[-1].split()):
            if called == len(results):
                return {f"call_{uuid.uuid4().hex}": tool for tool in tools}
            called += len(tools)
        return " ".join([" / ".join(said), *sorted(re.findall(r"<[\w-]+>", str(results)))])

    def tools(self):
        """The tools that the framework runs without an approval of its own."""

        async def lookup() -> str:
            """Finds the order."""
            return self.record("lookup")

        async def stock() -> str:
            """Checks the stock."""
            return self.record("stock")

        async def close() -> str:
            """Asks twice."""
            reason = await ask("Why?")
            return self.record(f"close-{reason}") if await ask("Close it?", kind="approval") else "<open>"

        async def ship() -> str:
            """Is interrupted by the crash."""
            if not self._is_repaired:
                self.stuck.add(current_turn().conversation)
                await asyncio.Event().wait()
            return self.record("ship")

        return [lookup, stock, close, ship]

    def refund_tool(self):
        async def refund() -> str:
            """Needs the framework's approval."""
            return self.record("refund")

        return refund


def agentchat_agent(desk):
    from autogen_agentchat.agents import AssistantAgent
    from autogen_core import FunctionCall
    from autogen_core.models import CreateResult, FunctionExecutionResultMessage, RequestUsage, UserMessage
    from autogen_ext.models.replay import ReplayChatCompletionClient

    class Model(ReplayChatCompletionClient):
        async def create(self, messages, **options):
            said, results = [], []
            for message in messages:
                if isinstance(message, UserMessage):
                    said, results = [*said, message.content], []
                elif isinstance(message, FunctionExecutionResultMessage):
                    results += [result.content for result in message.content]
            content = desk.respond(said, results)
            if isinstance(content, dict):
                content = [FunctionCall(call_id, "{}", tool) for call_id, tool in content.items()]
            return CreateResult(finish_reason="stop", content=content, usage=RequestUsage(0, 0), cached=False)

    async def refund() -> str:
        """AgentChat has no approvals of its own."""
        return desk.record("refund") if await ask("Refund?", kind="approval", tool="refund") else "denied"

    model = Model([])
    model.model_info["function_calling"] = True
    return lambda: AssistantAgent("desk", model, tools=[*desk.tools(), refund], max_tool_iterations=10)


def pydantic_ai_agent(desk):
    from pydantic_ai import Agent, Tool
    from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
    from pydantic_ai.models.function import DeltaToolCall, FunctionModel

    def content_for(messages):
        said, results = [], []
        for part in (part for message in messages for part in message.parts):
            if part.part_kind == "user-prompt":
                said, results = [*said, part.content], []
            elif part.part_kind in ("tool-return", "retry-prompt"):
                results.append(part.content)
        return desk.respond(said, results)

    async def respond(messages, info):
        content = content_for(messages)
        if isinstance(content, str):
            return ModelResponse([TextPart(content)])
        return ModelResponse([ToolCallPart(tool, "{}", call_id) for call_id, tool in content.items()])

    async def stream(messages, info):
        content = content_for(messages)
        if isinstance(content, str):
            yield content
        else:
            calls = (DeltaToolCall(tool, "{}", tool_call_id=call_id) for call_id, tool in content.items())
            yield dict(enumerate(calls))

    tools = [*desk.tools(), Tool(desk.refund_tool(), requires_approval=True)]
    return Agent(FunctionModel(respond, stream_function=stream), tools=tools)


def langgraph_agent(desk):
    from langchain.agents import create_agent
    from langchain.agents.middleware import HumanInTheLoopMiddleware
    from langchain_core.language_models import BaseChatModel
    from langchain_core.messages import AIMessage
    from langchain_core.outputs import ChatGeneration, ChatResult

    class Model(BaseChatModel):
        @property
        def _llm_type(self):
            return "scripted"

        def bind_tools(self, tools, **options):
            return self

        def _generate(self, messages, *arguments, **options):
            said, results = [], []
            for message in messages:
                if message.type == "human":
                    said, results = [*said, message.text], []
                elif message.type == "tool":
                    results.append(message.text)
            content = desk.respond(said, results)
            if isinstance(content, str):
                return ChatResult(generations=[ChatGeneration(message=AIMessage(content))])
            calls = [{"id": call_id, "name": tool, "args": {}} for call_id, tool in content.items()]
            return ChatResult(generations=[ChatGeneration(message=AIMessage("", tool_calls=calls))])

    approvals = HumanInTheLoopMiddleware({"refund": True})
    return create_agent(Model(), [*desk.tools(), desk.refund_tool()], middleware=[approvals])


def agent_framework_agent(desk):
    import agent_framework as framework

    class Client(framework.FunctionInvocationLayer, framework.ChatMiddlewareLayer, framework.BaseChatClient):
        def _inner_get_response(self, *, messages, stream, options, **others):
            response = self._build_response_stream(self._updates(messages))
            return response if stream else response.get_final_response()

        async def _updates(self, messages):
            said, results = [], []
            for message in messages:
                if message.role == "user" and message.text:
                    said, results = [*said, message.text], []
                results += [content.result for content in message.contents if content.type == "function_result"]
            content = desk.respond(said, results)
            if isinstance(content, str):
                contents = [framework.Content.from_text(content)]
            else:
                contents = [framework.Content.from_function_call(*call, arguments={}) for call in content.items()]
            yield framework.ChatResponseUpdate(role="assistant", contents=contents)

    refund = framework.tool(desk.refund_tool(), approval_mode="always_require")
    return framework.Agent(Client(), tools=[*map(framework.tool, desk.tools()), refund])


def interrupting_graph(desk):
    """A graph that stops at ``interrupt``, and later at a breakpoint."""
    from langgraph.graph import START, MessagesState, StateGraph
    from langgraph.types import interrupt

    def draft(state):
        return {"messages": [("ai", desk.record("draft"))]}

    def clarify(state):
        return {"messages": [("user", interrupt("Which order?"))]}

    def send(state):
        desk.record("send")
        return {"messages": [("ai", json.dumps([message.text for message in state["messages"]]))]}

    graph = StateGraph(MessagesState).add_sequence([draft, clarify, send]).add_edge(START, "draft")
    return graph.compile(interrupt_before=["send"])


AGENTS = {
    "agentchat": agentchat_agent,
    "pydantic_ai": pydantic_ai_agent,
    "langgraph": langgraph_agent,
    "agent_framework": agent_framework_agent,
    "graph": interrupting_graph,
}


async def host_desks(runtime, log, *, is_repaired=True):
    desk = Desk(log, is_repaired=is_repaired)
    for name in [*FRAMEWORKS, "graph"]:
        await host(runtime, AGENTS[name](desk), name=name)
    return desk


def chat(runtime, framework, case):
    return Conversation(runtime, framework, f"{framework}-{case}")


async def leave_open(runtime, desk, framework):
    """Leave conversations with open requests, and one in the middle of a submitted turn."""
    for case in ("approved", "denied", "dismissed"):
        conversation = chat(runtime, framework, case)
        await conversation.send("stock", turn_id="first")
        turn = await conversation.submit("lookup refund", turn_id="second")
        assert len((await turn.result()).requests) == 1

    asking = chat(runtime, framework, "asking")
    [question] = (await asking.send("lookup,close")).requests
    [approval] = (await asking.send(answers={question.id: "moved"})).requests
    assert approval.text == "Close it?"

    interrupted = chat(runtime, framework, "interrupted")
    await interrupted.submit("lookup,stock ship", turn_id="first")
    while interrupted.id not in desk.stuck:  # noqa: ASYNC110
        await asyncio.sleep(0.02)


async def leave_graph_open(runtime):
    await chat(runtime, "graph", "question").send("Hello")
    at_breakpoint = chat(runtime, "graph", "breakpoint")
    [question] = (await at_breakpoint.send("Hello")).requests
    await (await at_breakpoint.answer({question.id: "Order 7"})).result()
