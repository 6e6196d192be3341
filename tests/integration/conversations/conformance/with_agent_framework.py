from agent_framework import (
    Agent,
    BaseChatClient,
    ChatMiddlewareLayer,
    ChatResponse,
    ChatResponseUpdate,
    Content,
    FunctionInvocationLayer,
    MCPStdioTool,
    tool,
)

from tests.integration.conversations.conformance import script

ADAPTER = None


class Client(FunctionInvocationLayer, ChatMiddlewareLayer, BaseChatClient):
    def _inner_get_response(self, *, messages, stream, options, **others):
        wanted = options.get("response_format")
        updates = self._updates(messages, wanted is not None)
        if stream:
            return self._build_response_stream(updates, response_format=wanted)
        return ChatResponse.from_update_generator(updates, output_format_type=wanted)

    async def _updates(self, messages, is_structured):
        said, results = [], []
        for message in messages:
            if message.role == "user" and message.text:
                said, results = [*said, message.text], []
            results += [content.result for content in message.contents if content.type == "function_result"]
        async for item in script.respond(said, results, is_structured=is_structured):
            if isinstance(item, str):
                content = Content.from_text(item)
            elif isinstance(item, script.Call):
                content = Content.from_function_call(item.id, item.name, arguments=item.arguments)
            else:
                content = Content.from_text_reasoning(text=item.text)
            yield ChatResponseUpdate(role="assistant", contents=[content])


def plain():
    refund = tool(script.refund, approval_mode="always_require")
    return Agent(Client(), tools=[tool(script.work), tool(script.broken_tool(ValueError)), refund])


def structured():
    return Agent(Client(), default_options={"response_format": script.Report})


def with_mcp():
    return Agent(Client(), tools=[tool(script.work), MCPStdioTool("shop", **script.MCP_SERVER)])
