"""Scripted agents of Pydantic AI."""

import asyncio
import uuid

from pydantic_ai import Agent, DeferredToolRequests, DeferredToolResults, RunContext, Tool
from pydantic_ai.exceptions import ModelHTTPError
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import DeltaToolCall, FunctionModel

from tests.integration.conversations.functions.stories import Calls
from zmqagents import wait_for_signal
from zmqagents.conversations import recorded


class Desk:
    def __init__(self):
        self.calls = Calls()

    def agent(self, name, *called, before=lambda: asyncio.sleep(0), **fields):
        """Calls these tools one by one for each prompt, and then says its name and all that it has read."""

        async def respond(messages, info):
            await before()
            if not self.calls.admit(name):
                raise ModelHTTPError(429, name)
            parts = [part for message in messages if message.kind == "request" for part in message.parts]
            done = [part.part_kind for part in reversed(parts)].index("user-prompt")
            if done < len(called):
                return ModelResponse([ToolCallPart(called[done], "{}", uuid.uuid4().hex)])
            return ModelResponse([TextPart(f"{name}: {info.instructions or ''}{[part.content for part in parts]}")])

        async def stream(messages, info):
            [part] = (await respond(messages, info)).parts
            if isinstance(part, TextPart):
                yield part.content[:3]
                await asyncio.sleep(0.01)
                yield part.content[3:]
            else:
                yield {0: DeltaToolCall(part.tool_name, part.args, tool_call_id=part.tool_call_id)}

        return Agent(FunctionModel(respond, stream_function=stream, model_name=name), **fields)

    def tool(self, name, before=lambda: asyncio.sleep(0), **options):
        async def run(ctx: RunContext) -> str:
            await before()
            self.calls.finished[name] += 1
            if ctx.deps is not None:
                ctx.deps.items.append(name)
            return f"{name} done"

        return Tool(run, name=name, **options)

    def clerk(self, **fields):
        return self.agent("clerk", "pay", tools=[self.tool("pay")], **fields)

    async def write(self):
        return (await recorded("write", self.agent("writer").run, "Go")).output

    async def close(self):
        pass

    async def run(self, *tools, text="Go", is_streamed=False):
        """Run an agent that calls these tools one by one."""
        clerk = self.agent("clerk", *(tool.name for tool in tools), tools=tools)
        if not is_streamed:
            return (await clerk.run(text)).output
        async with clerk.run_stream(text) as result:
            return await result.get_output()

    def hosted(self, tool):
        return self.agent("boss", tool.name, tools=[tool])

    async def run_with_approvals(self, cart):
        tools = [self.tool("look"), *(self.tool(name, requires_approval=True) for name in ("pay", "ship"))]
        clerk = self.agent("clerk", "look", "pay", "ship", tools=tools, output_type=[str, DeferredToolRequests])

        result = await recorded("clerk", clerk.run, "Go", deps=cart)
        while isinstance(result.output, DeferredToolRequests):
            answers = DeferredToolResults()
            for request in result.output.approvals:
                answers.approvals[request.tool_call_id] = await wait_for_signal("approval") is True
            history = result.all_messages()
            result = await recorded(
                "clerk", clerk.run, message_history=history, deferred_tool_results=answers, deps=cart
            )
        return result.output
