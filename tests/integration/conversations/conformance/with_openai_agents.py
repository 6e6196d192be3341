import uuid

from agents import Agent, Model, ModelResponse, Usage, function_tool, set_tracing_disabled
from agents.mcp import MCPServerStdio
from agents.testing import assistant_message, function_call
from openai.types.responses import Response, ResponseCompletedEvent, ResponseTextDeltaEvent

from tests.integration.conversations.conformance import script

ADAPTER = None
set_tracing_disabled(disabled=True)


class Scripted(Model):
    async def get_response(self, **options):
        events = [
            event async for event in self.stream_response("", options["input"], None, [], options["output_schema"])
        ]
        return ModelResponse(events[-1].response.output, Usage(), None)

    async def stream_response(self, instructions, items, settings, tools, output_schema, *args, **options):
        said, results, text, calls = [], [], "", []
        for item in items:
            if item.get("role") == "user":
                said, results = [*said, item["content"]], []
            elif item.get("type") == "function_call_output":
                results.append(item["output"])
        async for item in script.respond(said, results, is_structured=output_schema is not None):
            if isinstance(item, str):
                text += item
                yield ResponseTextDeltaEvent.construct(type="response.output_text.delta", delta=item)
            elif isinstance(item, script.Call):
                calls.append(function_call(item.name, item.arguments, call_id=item.id))
        response = Response.construct(
            id="response", output=[assistant_message(text, item_id=uuid.uuid4().hex), *calls] if text else calls
        )
        yield ResponseCompletedEvent.construct(type="response.completed", response=response)


def plain():
    tools = [function_tool(script.work), function_tool(script.broken_tool(ValueError))]
    return Agent("plain", model=Scripted(), tools=[*tools, function_tool(script.refund, needs_approval=True)])


def structured():
    return Agent("structured", model=Scripted(), output_type=script.Report)


server = MCPServerStdio(script.MCP_SERVER, client_session_timeout_seconds=None)
connect = server.connect
"""In this SDK the application opens and closes a server, and all agents share it."""


def with_mcp():
    return Agent("with_mcp", model=Scripted(), tools=[function_tool(script.work)], mcp_servers=[server])
