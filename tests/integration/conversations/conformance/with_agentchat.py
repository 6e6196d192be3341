import json

from autogen_agentchat.agents import AssistantAgent
from autogen_core import FunctionCall
from autogen_core.models import CreateResult, FunctionExecutionResultMessage, RequestUsage, UserMessage
from autogen_core.tools import FunctionTool, StaticWorkbench
from autogen_ext.models.replay import ReplayChatCompletionClient
from autogen_ext.tools.mcp import McpWorkbench, StdioServerParams

from tests.integration.conversations.conformance import script
from zmqagents.conversations import ask

ADAPTER = None


class Model(ReplayChatCompletionClient):
    def __init__(self):
        super().__init__([])
        self.model_info.update(function_calling=True, structured_output=True)

    async def create_stream(self, messages, *, json_output=None, **options):
        said, results, reasoning, text, calls = [], [], "", "", []
        for message in messages:
            if isinstance(message, UserMessage):
                said, results = [*said, message.content], []
            elif isinstance(message, FunctionExecutionResultMessage):
                results += [result.content for result in message.content]
        async for item in script.respond(said, results, is_structured=bool(json_output)):
            if isinstance(item, str):
                if reasoning and not text:
                    yield "</think>"
                text += item
                yield item
            elif isinstance(item, script.Call):
                calls.append(FunctionCall(item.id, json.dumps(item.arguments), item.name))
            else:  # as AutoGen's OpenAI client streams it
                yield item.text if reasoning else f"<think>{item.text}"
                reasoning += item.text
        thought, usage = (text if calls else reasoning) or None, RequestUsage(0, 0)
        yield CreateResult(finish_reason="stop", content=calls or text, usage=usage, cached=False, thought=thought)


async def refund(order: int) -> str:
    """Asks for an approval."""
    is_approved = await ask("Refund?", kind="approval", tool="refund", arguments={"order": order})
    return await script.refund(order) if is_approved else "denied"


def assistant(**options):
    return AssistantAgent("assistant", Model(), model_client_stream=True, max_tool_iterations=10, **options)


def plain():
    return assistant(tools=[script.work, script.broken_tool(ValueError), refund])


def structured():
    return assistant(output_content_type=script.Report)


def with_mcp():
    server = McpWorkbench(StdioServerParams(**script.MCP_SERVER, read_timeout_seconds=300))
    return assistant(workbench=[server, StaticWorkbench([FunctionTool(script.work, "Works")])])
