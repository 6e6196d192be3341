"""A capability that makes each model call and tool call of one run a step, and streams their parts.

A model's step is inside all hooks, which may change the history and so must run in a replay too. A tool's step includes
its hooks, which may turn an exception into a result, and expect the tool's own objects rather than their JSON.

*Rejected:* ``BaseDurabilityCapability``, which requires an ``id`` on every toolset, and so changes to the agent.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any

from pydantic import ConfigDict, TypeAdapter
from pydantic_ai import ApprovalRequired, CallDeferred, ModelRetry, RunContext
from pydantic_ai.capabilities import AbstractCapability, CapabilityOrdering
from pydantic_ai.exceptions import ToolFailed, ToolFailedError, ToolRetryError
from pydantic_ai.messages import (
    ModelMessage,
    ModelMessagesTypeAdapter,
    ModelRequest,
    ModelResponse,
    PartDeltaEvent,
    PartStartEvent,
    TextPart,
    TextPartDelta,
    ToolCallPart,
    ToolReturn,
)
from pydantic_ai.models import CompletedStreamedResponse, Model, ModelRequestContext, ModelRequestParameters
from pydantic_ai.models.wrapper import WrapperModel
from pydantic_ai.settings import ModelSettings

from zmqagents.conversations import TextDelta, ToolCall, ToolResult, TurnContext

_SIGNALS = (ModelRetry, ToolFailed, ToolRetryError, ToolFailedError, ApprovalRequired, CallDeferred)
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

    async def before_model_request(
        self, ctx: RunContext[Any], request_context: ModelRequestContext
    ) -> ModelRequestContext:
        """Record the model call."""
        if not isinstance(request_context.model, _RecordedModel):
            request_context.model = _RecordedModel(request_context.model, self.turn, ctx)
        return request_context

    prepare_model_request = before_model_request
    """Runs for each try, after a fallback has replaced the model."""

    async def wrap_tool_execute(
        self,
        ctx: RunContext[Any],  # noqa: ARG002
        *,
        call: ToolCallPart,
        tool_def: object,  # noqa: ARG002
        args: dict[str, Any],
        handler: Callable[[dict[str, Any]], Awaitable[Any]],
    ) -> Any:
        """Record the tool call."""
        call_id, name = call.tool_call_id, call.tool_name

        async def execute() -> Any:
            await self.turn.emit(ToolCall(call_id, name, call.args_as_dict()))
            try:
                result = await handler(args)
            except (ApprovalRequired, CallDeferred) as deferral:
                return deferral
            except _SIGNALS as error:
                await self.turn.emit(ToolResult(call_id, name, str(error), is_error=True))
                return error
            value = result.return_value if isinstance(result, ToolReturn) else result
            await self.turn.emit(ToolResult(call_id, name, value))
            return result

        outcome = await self.turn.step(f"tool {name} {call_id}", execute, dump=_dump_outcome, load=_load_outcome)
        if isinstance(outcome, _SIGNALS):
            raise outcome
        return outcome


class _RecordedModel(WrapperModel):
    def __init__(self, wrapped: Model, turn: TurnContext, ctx: RunContext[Any]) -> None:
        super().__init__(wrapped)
        self._turn = turn
        self._ctx = ctx
        self._has_emitted = False

    async def request(
        self,
        messages: list[ModelMessage],
        model_settings: ModelSettings | None,
        model_request_parameters: ModelRequestParameters,
    ) -> ModelResponse:
        """A failure is recorded as None, since a step that raises would leave a fallback and all else unrecorded."""

        async def call() -> ModelResponse | Exception | None:
            self._has_emitted = False
            try:
                return await self._call(messages, model_settings, model_request_parameters)
            except Exception as error:
                if self._has_emitted:  # a replay would show its text
                    raise
                return error

        outcome = None
        while outcome is None:
            outcome = await self._turn.step(
                "model",
                call,
                dump=lambda outcome: _dump_message(outcome) if isinstance(outcome, ModelResponse) else None,
                load=lambda record: record and _load_message(record),
            )
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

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
        stream = None
        async with AsyncExitStack() as stack:
            if _can_stream(self.wrapped):
                with suppress(NotImplementedError):
                    stream = await stack.enter_async_context(self.wrapped.request_stream(*request, self._ctx))
            if stream is None:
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
            self._has_emitted = True
            await self._turn.emit(TextDelta(text))


def _can_stream(model: Model) -> bool:
    """A FunctionModel without a stream function can't, nor a FallbackModel that judges whole responses."""
    predicates = getattr(model, "_predicates", None)
    handlers = getattr(model, "_response_handlers", None) or getattr(predicates, "response_handlers", None)
    if handlers or getattr(model, "stream_function", True) is None:
        return False
    return all(map(_can_stream, [model.wrapped] if isinstance(model, WrapperModel) else getattr(model, "models", ())))


def _dump_message(message: ModelMessage) -> str:
    return ModelMessagesTypeAdapter.dump_json([message]).decode()


def _load_message(record: str) -> Any:
    return ModelMessagesTypeAdapter.validate_json(record)[0]


def _dump_outcome(outcome: Any) -> dict[str, Any]:
    if isinstance(outcome, ToolRetryError | ToolFailedError):
        part = outcome.tool_retry if isinstance(outcome, ToolRetryError) else outcome.tool_failed
        return {"raised": type(outcome).__name__, "part": _dump_message(ModelRequest([part]))}
    for signal in _SIGNALS:
        if isinstance(outcome, signal):
            members = {key: value for key, value in vars(outcome).items() if key in ("message", "metadata", "kind")}
            return {"raised": signal.__name__, "arguments": members}
    is_bare = not isinstance(outcome, ToolReturn)
    return {"returned": _RETURNS.dump_json([ToolReturn(outcome) if is_bare else outcome]).decode(), "bare": is_bare}


def _load_outcome(record: dict[str, Any]) -> Any:
    if "raised" in record:
        signal = next(signal for signal in _SIGNALS if signal.__name__ == record["raised"])
        return signal(_load_message(record["part"]).parts[0]) if "part" in record else signal(**record["arguments"])
    (returned,) = _RETURNS.validate_json(record["returned"])
    return returned.return_value if record["bare"] else returned
