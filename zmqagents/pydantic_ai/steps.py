"""A capability that makes each model call and tool call of one run a step, and streams their parts.

It wraps the model and the toolset, innermost, so the agent's own hooks and its accounting also run in a replay.

*Rejected:* ``BaseDurabilityCapability``, which requires an ``id`` on every toolset, and so changes to the agent.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import Any

from pydantic import ConfigDict, TypeAdapter
from pydantic_ai import ApprovalRequired, CallDeferred, ModelRetry, RunContext
from pydantic_ai.capabilities import AbstractCapability, CapabilityOrdering
from pydantic_ai.exceptions import ToolFailed
from pydantic_ai.messages import (
    ModelMessage,
    ModelMessagesTypeAdapter,
    ModelResponse,
    PartDeltaEvent,
    PartStartEvent,
    TextPart,
    TextPartDelta,
    ToolReturn,
)
from pydantic_ai.models import CompletedStreamedResponse, Model, ModelRequestContext, ModelRequestParameters
from pydantic_ai.models.wrapper import WrapperModel
from pydantic_ai.settings import ModelSettings
from pydantic_ai.toolsets import AbstractToolset, ToolsetTool, WrapperToolset

from zmqagents.conversations import TextDelta, ToolCall, ToolResult, TurnContext

_SIGNALS = (ModelRetry, ToolFailed, ApprovalRequired, CallDeferred)
"""What a tool raises to steer the run. The run continues after them, so they are recorded like results."""
_RETURNS: TypeAdapter[list[ToolReturn[Any]]] = TypeAdapter(
    list[ToolReturn], config=ConfigDict(defer_build=True, ser_json_bytes="base64", val_json_bytes="base64")
)


@dataclass
class StepRecorder(AbstractCapability[Any]):
    """The capability, for one attempt at a turn."""

    turn: TurnContext

    def get_ordering(self) -> CapabilityOrdering:
        """Inside all others."""
        return CapabilityOrdering(position="innermost")

    def get_wrapper_toolset(self, toolset: AbstractToolset[Any]) -> AbstractToolset[Any]:
        """Records the tool calls."""
        return _RecordedToolset(toolset, self.turn)

    async def before_model_request(
        self,
        ctx: RunContext[Any],  # noqa: ARG002
        request_context: ModelRequestContext,
    ) -> ModelRequestContext:
        """Records the model call."""
        if not isinstance(request_context.model, _RecordedModel):
            request_context.model = _RecordedModel(request_context.model, self.turn)
        return request_context

    prepare_model_request = before_model_request
    """Runs for each attempt, after a fallback has replaced the model."""


class _RecordedModel(WrapperModel):
    def __init__(self, wrapped: Model, turn: TurnContext) -> None:
        super().__init__(wrapped)
        self._turn = turn

    async def request(
        self,
        messages: list[ModelMessage],
        model_settings: ModelSettings | None,
        model_request_parameters: ModelRequestParameters,
    ) -> ModelResponse:
        return await self._turn.step(
            "model",
            lambda: self._call(messages, model_settings, model_request_parameters),
            dump=lambda response: ModelMessagesTypeAdapter.dump_json([response]).decode(),
            load=_load_response,
        )

    @asynccontextmanager
    async def request_stream(
        self,
        messages: list[ModelMessage],
        model_settings: ModelSettings | None,
        model_request_parameters: ModelRequestParameters,
        run_context: RunContext[Any] | None = None,  # noqa: ARG002
    ) -> AsyncGenerator[CompletedStreamedResponse]:
        """For the agent's own event handler, which gets each response once it is recorded."""
        response = await self.request(messages, model_settings, model_request_parameters)
        _, parameters = self.wrapped.prepare_request(model_settings, model_request_parameters)
        yield CompletedStreamedResponse(response, model_request_parameters=parameters, replay_events=True)

    async def _call(self, *request: Any) -> ModelResponse:
        async with AsyncExitStack() as stack:
            try:
                if not _can_stream(self.wrapped):
                    raise NotImplementedError  # noqa: TRY301
                stream = await stack.enter_async_context(self.wrapped.request_stream(*request))
            except NotImplementedError:
                response = await self.wrapped.request(*request)
                await self._emit(response.text)
                return response
            async for event in stream:
                if isinstance(event, PartStartEvent) and isinstance(event.part, TextPart):
                    await self._emit(event.part.content)
                elif isinstance(event, PartDeltaEvent) and isinstance(event.delta, TextPartDelta):
                    await self._emit(event.delta.content_delta)
        return stream.get()

    async def _emit(self, text: str | None) -> None:
        if text:
            await self._turn.emit(TextDelta(text))


def _can_stream(model: Model) -> bool:
    """False for a FunctionModel without a stream function, which fails an assertion."""
    inner = [model.wrapped] if isinstance(model, WrapperModel) else getattr(model, "models", ())
    return getattr(model, "stream_function", True) is not None and all(map(_can_stream, inner))


def _load_response(record: str) -> ModelResponse:
    (response,) = ModelMessagesTypeAdapter.validate_json(record)
    assert isinstance(response, ModelResponse)
    return response


@dataclass
class _RecordedToolset(WrapperToolset[Any]):
    turn: TurnContext

    async def call_tool(
        self, name: str, tool_args: dict[str, Any], ctx: RunContext[Any], tool: ToolsetTool[Any]
    ) -> Any:
        call_id = ctx.tool_call_id or ""

        async def call() -> Any:
            await self.turn.emit(ToolCall(call_id, name, tool_args))
            try:
                result = await self.wrapped.call_tool(name, tool_args, ctx, tool)
            except _SIGNALS as signal:
                if isinstance(signal, ModelRetry | ToolFailed):
                    await self.turn.emit(ToolResult(call_id, name, signal.message, is_error=True))
                return signal
            value = result.return_value if isinstance(result, ToolReturn) else result
            await self.turn.emit(ToolResult(call_id, name, value))
            return result

        outcome = await self.turn.step(f"tool {name} {call_id}", call, dump=_dump_outcome, load=_load_outcome)
        if isinstance(outcome, _SIGNALS):
            raise outcome
        return outcome


def _dump_outcome(outcome: Any) -> dict[str, Any]:
    for signal in _SIGNALS:
        if isinstance(outcome, signal):
            members = {key: value for key, value in vars(outcome).items() if key in ("message", "metadata", "kind")}
            return {"raised": signal.__name__, "arguments": members}
    is_bare = not isinstance(outcome, ToolReturn)
    return {"returned": _RETURNS.dump_json([ToolReturn(outcome) if is_bare else outcome]).decode(), "bare": is_bare}


def _load_outcome(record: dict[str, Any]) -> Any:
    if "raised" in record:
        return next(signal for signal in _SIGNALS if signal.__name__ == record["raised"])(**record["arguments"])
    (returned,) = _RETURNS.validate_json(record["returned"])
    return returned.return_value if record["bare"] else returned
