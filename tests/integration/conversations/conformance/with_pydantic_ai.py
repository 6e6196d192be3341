import json

from pydantic_ai import Agent, ModelRetry, PromptedOutput, Tool
from pydantic_ai.mcp import MCPToolset, StdioTransport
from pydantic_ai.models.function import DeltaThinkingPart, DeltaToolCall, FunctionModel

from tests.integration.conversations.conformance import script

ADAPTER = None


async def stream(messages, info):
    said, results = [], []
    for part in (part for message in messages for part in message.parts):
        if part.part_kind == "user-prompt":
            said, results = [*said, part.content], []
        elif part.part_kind in ("tool-return", "retry-prompt"):
            results.append(part.content)
    is_structured, index = info.model_request_parameters.output_object is not None, 0
    async for item in script.respond(said, results, is_structured=is_structured):
        index += 1
        if isinstance(item, str):
            yield item
        elif isinstance(item, script.Call):
            yield {index: DeltaToolCall(item.name, json.dumps(item.arguments), tool_call_id=item.id)}
        else:
            yield {0: DeltaThinkingPart(content=item.text)}


def plain():
    tools = [script.work, script.broken_tool(ModelRetry), Tool(script.refund, requires_approval=True)]
    return Agent(FunctionModel(stream_function=stream), tools=tools)


def structured():
    return Agent(FunctionModel(stream_function=stream), output_type=PromptedOutput(script.Report))


def with_mcp():
    toolset = MCPToolset(StdioTransport(**script.MCP_SERVER), init_timeout=300)
    return Agent(FunctionModel(stream_function=stream), tools=[script.work], toolsets=[toolset])
