import json

from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain.agents.structured_output import ProviderStrategy
from langchain_core.language_models import BaseChatModel
from langchain_core.language_models.chat_models import agenerate_from_stream
from langchain_core.messages import AIMessageChunk
from langchain_core.outputs import ChatGenerationChunk
from langchain_core.tools import StructuredTool, ToolException
from langchain_mcp_adapters.tools import convert_mcp_tool_to_langchain_tool
from mcp.types import Tool

from tests.integration.conversations.conformance import script

ADAPTER = None


class Model(BaseChatModel):
    is_structured: bool = False

    @property
    def _llm_type(self):
        return "scripted"

    def bind_tools(self, tools, **options):
        return self

    def _generate(self, *args, **options):
        raise NotImplementedError

    async def _agenerate(self, messages, *args, **options):
        return await agenerate_from_stream(self._astream(messages))

    async def _astream(self, messages, stop=None, run_manager=None, **options):
        said, results = [], []
        for message in messages:
            if message.type == "human":
                said, results = [*said, message.text], []
            elif message.type == "tool":
                results.append(message.text)
        async for item in script.respond(said, results, is_structured=self.is_structured):
            if isinstance(item, str):
                yield ChatGenerationChunk(message=AIMessageChunk(item))
            elif isinstance(item, script.Call):
                chunk = {"id": item.id, "name": item.name, "args": json.dumps(item.arguments), "index": None}
                yield ChatGenerationChunk(message=AIMessageChunk("", tool_call_chunks=[chunk]))
            else:
                message = AIMessageChunk("", additional_kwargs={"reasoning_content": item.text})
                yield ChatGenerationChunk(message=message)


def plain():
    broken = StructuredTool.from_function(coroutine=script.broken_tool(ToolException), handle_tool_error=True)
    approvals = HumanInTheLoopMiddleware({"refund": True})
    return create_agent(Model(), [script.work, broken, script.refund], middleware=[approvals])


def structured():
    return create_agent(Model(is_structured=True), response_format=ProviderStrategy(script.Report))


def with_mcp():
    listed = Tool(name="stock", inputSchema={"type": "object", "properties": {"item": {"type": "string"}}})
    stock = convert_mcp_tool_to_langchain_tool(None, listed, connection={"transport": "stdio", **script.MCP_SERVER})
    return create_agent(Model(), [script.work, stock])
