"""An adapter for the OpenAI Agents SDK, written against the public interface of ``zmqagents.conversations``."""

from __future__ import annotations

import base64
import json
from collections.abc import AsyncIterator
from typing import Any

from agents import (
    Agent,
    FunctionTool,
    Model,
    ModelProvider,
    ModelResponse,
    MultiProvider,
    RunConfig,
    RunHooks,
    Runner,
    RunState,
    ToolOutputFileContent,
    ToolOutputImage,
    ToolOutputText,
)
from agents.tool_context import ToolContext
from openai.types.responses import ResponseCompletedEvent

from zmqagents.conversations import (
    Adapter,
    File,
    InputRequest,
    TextDelta,
    ToolCall,
    ToolResult,
    TurnContext,
    TurnInput,
    TurnResponse,
    TurnResult,
    current_context,
)


class OpenAIAgentsAdapter(Adapter[Agent[Any]]):
    """The state has the history, the agent that spoke last, and the paused run while approvals are open."""

    max_turns = 50
    """Older turns are dropped, so that the history fits the model's context."""

    @classmethod
    def accepts(cls, agent: object) -> bool:
        return isinstance(agent, Agent)

    async def run(self, turn: TurnContext) -> TurnResult:
        state = turn.state or {"items": [], "agent": self.agent.name, "paused": None}
        agents = recorded_agents(self.agent, {})
        given: Any
        if turn.input.answers is None:
            items = [*state["items"], message_of(turn.input)]
            starts = [index for index, item in enumerate(items) if item.get("role") == "user"]
            agent, given = agents.get(state["agent"], self.agent), items[starts[-self.max_turns :][0] :]
        else:
            agent, given = self.agent, await RunState.from_json(self.agent, json.loads(state["paused"]))
            for index, approval in enumerate(given.get_interruptions()):
                (given.approve if turn.input.answers[str(index)] else given.reject)(approval)

        config = RunConfig(model_provider=RecordedProvider())
        result = Runner.run_streamed(agent, given, hooks=ToolRecorder(), run_config=config)
        async for _ in result.stream_events():  # the steps emit the parts, so that a replay has them too
            pass

        requests = tuple(
            InputRequest(str(index), "approval", tool=approval.name, arguments=json.loads(approval.arguments or "{}"))
            for index, approval in enumerate(result.interruptions)
        )
        paused = result.to_state().to_string() if requests else None
        state = {"items": result.to_input_list(), "agent": result.last_agent.name, "paused": paused}
        output = result.final_output
        response = TurnResponse(output) if isinstance(output, str) else TurnResponse("", output, requests=requests)
        return TurnResult(state, response)


def message_of(given: TurnInput) -> dict[str, Any]:
    text = "\n\n".join(filter(None, [given.text, "" if given.data is None else json.dumps(given.data)]))
    return {"role": "user", "content": [{"type": "input_text", "text": text}, *map(content_of, given.files)]}


def content_of(file: File) -> dict[str, Any]:
    url = file.url or f"data:{file.media_type};base64,{base64.b64encode(file.content or b'').decode()}"
    if file.media_type.startswith("image/"):
        return {"type": "input_image", "image_url": url, "detail": "auto"}
    return {"type": "input_file", **({"file_url": url} if file.url else {"file_data": url, "filename": file.name})}


def recorded_agents(agent: Agent[Any], found: dict[str, Agent[Any]]) -> dict[str, Agent[Any]]:
    """The SDK has no interceptor, so this wraps the models of all agents that handoffs lead to, in place."""
    if agent.name not in found:
        found[agent.name] = agent
        if isinstance(agent.model, Model) and not isinstance(agent.model, RecordedModel):
            agent.model = RecordedModel(agent.model)
        for handoff in agent.handoffs:
            target = handoff if isinstance(handoff, Agent) else handoff._agent_ref and handoff._agent_ref()  # noqa: SLF001
            if isinstance(target, Agent):
                recorded_agents(target, found)
    return found


class RecordedProvider(ModelProvider):
    """For agents that name their model."""

    def get_model(self, model_name: str | None) -> Model:
        return RecordedModel(MultiProvider().get_model(model_name))


class RecordedModel(Model):
    """In a turn, each streamed call is a step."""

    def __init__(self, inner: Model) -> None:
        self.inner = inner

    async def get_response(self, *args: Any, **kwargs: Any) -> ModelResponse:
        return await self.inner.get_response(*args, **kwargs)

    async def stream_response(self, *args: Any, **kwargs: Any) -> AsyncIterator[Any]:
        turn = current_context()
        if turn is None:
            async for event in self.inner.stream_response(*args, **kwargs):
                yield event
            return

        async def call() -> Any:
            last = None
            async for last in self.inner.stream_response(*args, **kwargs):
                if last.type == "response.output_text.delta":
                    await turn.emit(TextDelta(last.delta))
            return last

        yield await turn.step(
            "model", call, dump=dump_event, load=lambda data: ResponseCompletedEvent.construct(**data)
        )


def dump_event(event: Any) -> Any:
    if not isinstance(event, ResponseCompletedEvent):  # raising leaves the call unrecorded, so a retry repeats it
        raise TypeError("the model's response is incomplete")
    return event.to_dict(mode="json")


class ToolRecorder(RunHooks[Any]):
    """Wraps each tool before it runs. Those of MCP servers don't exist earlier."""

    async def on_tool_start(self, context: Any, agent: Any, tool: Any) -> None:
        if isinstance(tool, FunctionTool) and not isinstance(tool.on_invoke_tool, RecordedTool):
            tool.on_invoke_tool = RecordedTool(tool.on_invoke_tool)


class RecordedTool:
    """In a turn, each call is a step. The SDK has already turned the tool's exception into a result."""

    def __init__(self, invoke: Any) -> None:
        self.invoke = invoke

    async def __call__(self, context: ToolContext[Any], arguments: str) -> Any:
        turn = current_context()
        if turn is None:
            return await self.invoke(context, arguments)
        call_id, name = context.tool_call_id, context.tool_name

        async def call() -> Any:
            await turn.emit(ToolCall(call_id, name, parsed(arguments)))
            result = await self.invoke(context, arguments)
            await turn.emit(ToolResult(call_id, name, result))
            return result

        return await turn.step(f"tool {name} {call_id}", call, dump=dump_result)


def parsed(arguments: str) -> Any:
    try:
        return json.loads(arguments or "{}")
    except ValueError:  # the SDK reports that to the model
        return arguments


def dump_result(result: Any) -> Any:
    """A tool may return any object. The record is what the model gets to see of it."""
    items = result if isinstance(result, list) else [result]
    if items and all(isinstance(item, ToolOutputText | ToolOutputImage | ToolOutputFileContent) for item in items):
        return [item.model_dump(exclude_none=True) for item in items]
    try:
        return result if json.loads(json.dumps(result)) == result else str(result)
    except (TypeError, ValueError):
        return str(result)
