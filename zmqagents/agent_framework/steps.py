"""Makes each model call and tool call of a hosted agent a step.

The patches act only within a turn. *Rejected:* middleware, which misses clients without ``ChatMiddlewareLayer``, agents
in tools, and agents in workflows that have middleware of their own.
"""

from __future__ import annotations

import inspect
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from contextvars import ContextVar
from typing import Any
from weakref import WeakKeyDictionary

from agent_framework import (
    AgentSession,
    BaseChatClient,
    ChatResponse,
    ChatResponseUpdate,
    Content,
    Executor,
    ResponseStream,
    WorkflowAgent,
    _tools,
)

from zmqagents.agent_framework import checkpoints
from zmqagents.agent_framework.contents import agents_in_tool, workflows_with_history
from zmqagents.agent_framework.sessions import is_same, read_state, snapshot, write_state
from zmqagents.agent_framework.wire import to_dict
from zmqagents.conversations.context import TurnContext, current_context
from zmqagents.conversations.messages import ToolCall, ToolResult
from zmqagents.runtime.autogen_compat import patch

_executor = ContextVar("zmqagents_executor", default="")
"""Tells apart the steps of a workflow's concurrent agents."""

_applied: WeakKeyDictionary[AgentSession, dict[str, int]] = WeakKeyDictionary()


def unrecorded(agent: Any) -> Iterator[str]:
    """The calls of this agent that don't become steps."""
    if not isinstance(agent, WorkflowAgent) and not isinstance(getattr(agent, "client", None), BaseChatClient):
        yield f"the calls of {agent.name!r}, which has no BaseChatClient"


def install_patches() -> None:
    """Idempotent."""
    patch(BaseChatClient, "get_response", _with_recorded_class)
    patch(_tools, "_auto_invoke_function", _recorded_tool_call)
    patch(Executor, "execute", _named)


def _named(original: Callable[..., Any]) -> Callable[..., Any]:
    async def execute(self: Executor, *arguments: Any, **options: Any) -> Any:
        previous = _executor.set(f"{_executor.get()} {self.id}")
        try:
            return await original(self, *arguments, **options)
        finally:
            with suppress(ValueError):  # it is being closed by the garbage collector
                _executor.reset(previous)

    return execute


# -- model calls -------------------------------------------------------------------------------------------------------


def _with_recorded_class(original: Callable[..., Any]) -> Callable[..., Any]:
    """The step is the provider's own method, below compaction, whose changes to the history a replay needs as well."""

    def get_response(self: BaseChatClient[Any], *arguments: Any, **options: Any) -> Any:
        if current_context() is not None:
            patch(type(self), "_inner_get_response", _recorded_model_call)
        return original(self, *arguments, **options)

    return get_response


def _recorded_model_call(original: Callable[..., Any]) -> Callable[..., Any]:
    def inner_get_response(self: object, *arguments: Any, **options: Any) -> Any:
        turn = current_context()
        if turn is None or type(self)._inner_get_response is not inner_get_response:  # type: ignore[attr-defined] # noqa: SLF001
            return original(self, *arguments, **options)  # also through super(), within a subclass's step
        call = _ModelCall(turn, lambda: original(self, *arguments, **options), options.get("options") or {})
        return ResponseStream(call.stream(), finalizer=call.finalize) if options.get("stream") else call.run()

    return inner_get_response


class _ModelCall:
    def __init__(self, turn: TurnContext, call: Callable[[], Any], options: Any) -> None:
        self._turn = turn
        self._call = call
        self._name = f"model{_executor.get()}"
        self._format = options.get("response_format")
        self._response: ChatResponse[Any] | None = None

    def _load(self, record: dict[str, Any]) -> ChatResponse[Any]:
        return ChatResponse.from_dict({**record, **({"response_format": self._format} if self._format else {})})

    async def run(self) -> ChatResponse[Any]:
        response: ChatResponse[Any] = await self._turn.step(self._name, self._call, dump=to_dict, load=self._load)
        await self._announce_calls(response)
        return response

    async def stream(self) -> AsyncIterator[ChatResponseUpdate]:
        async with self._turn.open_step(self._name, dump=to_dict, load=self._load) as step:
            if step.is_replayed:
                for update in _updates_of(step.result):
                    yield update
            else:
                given = self._call()
                if not isinstance(given, ResponseStream) and inspect.isawaitable(given):
                    given = await given
                async with given as stream:
                    async for update in stream:
                        yield update
                    step.result = await stream.get_final_response()
        self._response = step.result
        await self._announce_calls(step.result)

    def finalize(self, updates: Any) -> ChatResponse[Any]:
        return self._response or ChatResponse.from_updates(updates)

    async def _announce_calls(self, response: ChatResponse[Any]) -> None:
        for content in (content for message in response.messages for content in message.contents):
            if content.type == "function_call":
                await self._turn.emit(ToolCall(content.call_id or "", content.name or "", arguments_of(content)))


def _updates_of(response: ChatResponse[Any]) -> Iterator[ChatResponseUpdate]:
    for message in response.messages:
        is_last = message is response.messages[-1]
        usage = [Content.from_usage(response.usage_details)] if is_last and response.usage_details else []
        yield ChatResponseUpdate(
            contents=[*message.contents, *usage],
            role=message.role,  # type: ignore[arg-type]
            author_name=message.author_name,
            message_id=message.message_id,
            response_id=response.response_id,
            conversation_id=response.conversation_id,
            finish_reason=response.finish_reason if is_last else None,
        )


def arguments_of(call: Content) -> Any:
    """Of a function call."""
    return call.parse_arguments() or {}


# -- tool calls --------------------------------------------------------------------------------------------------------


def _recorded_tool_call(original: Callable[..., Any]) -> Callable[..., Any]:
    async def auto_invoke_function(function_call_content: Content, *arguments: Any, **options: Any) -> Any:
        def invoke() -> Any:
            return original(function_call_content, *arguments, **options)

        turn, call = current_context(), function_call_content.function_call or function_call_content
        if turn is None or call.type != "function_call":
            return await invoke()
        tool = options.get("tool_map", {}).get(call.name)
        result = await _tool_step(turn, call, invoke, options.get("invocation_session"), tool)
        if result.type == "function_result":
            await turn.emit(ToolResult(call.call_id or "", call.name or "", result.result, bool(result.exception)))
        return result

    return auto_invoke_function


async def _tool_step(
    turn: TurnContext, call: Content, invoke: Callable[[], Any], session: AgentSession | None, tool: Any
) -> Content:
    """Its record includes the values that have changed in the session, and the workflows inside the tool."""
    workflows = [one for agent in agents_in_tool(tool) for one in workflows_with_history(agent)]
    state = {} if session is None else session.state
    results: list[Content] = []

    async def run() -> dict[str, Any]:
        before = snapshot(state)
        results.append(await invoke())
        return {
            "changed": {
                key: value for key, value in state.items() if key not in before or not is_same(before[key], value)
            },
            "dropped": [key for key in before if key not in state],
            "workflows": [await checkpoints.save(one) for one in workflows],
        }

    def dump(record: dict[str, Any]) -> dict[str, Any]:
        if results[0].type != "function_result" or any(type(one) is not dict for one in record["workflows"]):
            raise TypeError("it has ended with a request, or has a workflow that can't be persisted")
        changed = write_state(record["changed"])
        return {**record, "changed": changed, "result": to_dict(results[0]), "order": time.time_ns()}

    record = await turn.step(f"tool {call.name}{_executor.get()}:{call.call_id}", run, dump=dump)
    if results:
        return results[0]
    if session is not None:
        _replay_changes(session, record)
    for workflow, saved in zip(workflows, record["workflows"], strict=False):
        await checkpoints.restore(workflow, saved)
    result = Content.from_dict(record["result"])
    result.id = result.id and call.id  # the framework generates these anew in each run
    return result


def _replay_changes(session: AgentSession, record: dict[str, Any]) -> None:
    """Of parallel tools that have changed one value, the last to finish has recorded the changes of all."""
    applied, changed = _applied.setdefault(session, {}), read_state(record["changed"])
    for key in (*changed, *record["dropped"]):
        if applied.get(key, 0) <= record["order"]:
            applied[key] = record["order"]
            if key in changed:
                session.state[key] = changed[key]
            else:
                session.state.pop(key, None)
