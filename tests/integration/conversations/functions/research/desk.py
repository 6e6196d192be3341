"""A news desk on AutoGen: a team inside a Core agent, which then checks the draft in a tool loop of its own."""

import asyncio
import json

from autogen_agentchat.agents import AssistantAgent
from autogen_agentchat.conditions import SourceMatchTermination
from autogen_agentchat.teams import RoundRobinGroupChat
from autogen_core import MessageContext, RoutedAgent, rpc
from autogen_core.models import AssistantMessage, FunctionExecutionResult, FunctionExecutionResultMessage, UserMessage
from autogen_core.tools import FunctionTool
from autogen_ext.models.openai import OpenAIChatCompletionClient

from zmqagents.conversations import recorded

MODEL_INFO = {
    "family": "unknown",
    "function_calling": True,
    "json_output": True,
    "structured_output": True,
    "vision": False,
}


class Researcher(RoutedAgent):
    def __init__(self, services):
        async def search(query: str) -> str:
            return await services.search(query)

        def read(page: str) -> str:
            return services.read(page)

        super().__init__("Researches a subject")
        self.search, self.read = FunctionTool(search, "Finds a page"), FunctionTool(read, "Reads a page")
        self.models = {
            name: OpenAIChatCompletionClient(model=name, model_info=MODEL_INFO, **services.client_options)
            for name in ("reporter", "writer", "checker")
        }

    @rpc
    async def on_subject(self, message: str, ctx: MessageContext) -> dict:
        tools = [self.search, self.read]
        reporter = AssistantAgent("reporter", self.models["reporter"], tools=tools, max_tool_iterations=5)
        writer = AssistantAgent("writer", self.models["writer"], model_client_stream=True)
        team = RoundRobinGroupChat([reporter, writer], termination_condition=SourceMatchTermination(["writer"]))
        result = await recorded("draft", team.run, task=message, cancellation_token=ctx.cancellation_token)
        draft = result.messages[-1].to_text()
        verdict = await recorded("check", self.check, draft, ctx.cancellation_token)
        return {"report": draft, "verdict": verdict, "messages": [one.type for one in result.messages]}

    async def check(self, draft, token):
        async def execute(call):
            page = await self.read.run_json(json.loads(call.arguments), token, call_id=call.id)
            return FunctionExecutionResult(call_id=call.id, name=call.name, content=page, is_error=False)

        messages = [UserMessage(content=draft, source="user")]
        while True:
            reply = await self.models["checker"].create(messages, tools=[self.read], cancellation_token=token)
            if isinstance(reply.content, str):
                return reply.content
            messages.append(AssistantMessage(content=reply.content, source="checker"))
            messages.append(FunctionExecutionResultMessage(content=await asyncio.gather(*map(execute, reply.content))))
