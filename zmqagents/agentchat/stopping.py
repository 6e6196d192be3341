"""Completes the model context of an ``AssistantAgent`` whose turn is kept.

It works on saved states, and not on the agent: another conversation may have that by now, for the length of its turn.
"""
# ruff: noqa: SLF001

from __future__ import annotations

from collections.abc import Iterator, Sequence
from inspect import getattr_static
from typing import Any

from autogen_agentchat.agents import AssistantAgent
from autogen_core import FunctionCall
from autogen_core.model_context import ChatCompletionContext
from autogen_core.models import AssistantMessage, FunctionExecutionResult, FunctionExecutionResultMessage, LLMMessage

from zmqagents.conversations.closing import closing_text, missing_result
from zmqagents.conversations.context import TurnContext
from zmqagents.conversations.finished_calls import lost_calls, results_of
from zmqagents.conversations.messages import ToolResult
from zmqagents.conversations.replay.recording import LOST_RESULT

_AGENT_METHODS = ("run_stream", "on_messages_stream", "_process_model_result", "_execute_tool_call", "save_state")
_CONTEXT_METHODS = ("add_message", "save_state")


def can_keep(agent: Any) -> bool:
    """Return whether the agent's state is just its messages, and no override could change one before it is stored."""
    if not isinstance(agent, AssistantAgent) or _overrides(agent, AssistantAgent, _AGENT_METHODS):
        return False
    return not _overrides(agent.model_context, ChatCompletionContext, _CONTEXT_METHODS)


def _overrides(value: Any, base: type[Any], names: Sequence[str]) -> bool:
    return any(getattr_static(value, name, None) is not getattr_static(base, name) for name in names)


def messages_of(agent: Any) -> list[LLMMessage]:
    """Return the list that the agent's model context appends to. It also has what a bounded context hides."""
    messages: list[LLMMessage] = agent.model_context._messages
    return messages


def ending(turn: TurnContext, last: LLMMessage, name: str) -> Iterator[LLMMessage]:
    """Yield the messages that must follow the last one. The turn's history gets the results that it lacks."""
    closing = closing_text(turn, [getattr(last, "thought", None) or ""])  # the text before a call is its thought
    if isinstance(last, AssistantMessage):
        if isinstance(last.content, str):
            return
        yield FunctionExecutionResultMessage(content=[_result_of(turn, call) for call in last.content])
    for call_id, tool, arguments in lost_calls(turn):
        result = FunctionExecutionResult(content=LOST_RESULT, name=tool, call_id=call_id, is_error=False)
        yield AssistantMessage(content=[FunctionCall(call_id, arguments, tool)], source=name)
        yield FunctionExecutionResultMessage(content=[result])
    yield AssistantMessage(content=closing, source=name)


def _result_of(turn: TurnContext, call: FunctionCall) -> FunctionExecutionResult:
    record = results_of(turn).get((call.id, call.name, call.arguments))
    if record is None:
        return FunctionExecutionResult(content=missing_result(turn), name=call.name, call_id=call.id, is_error=True)
    if not record["is_error"]:  # AgentChat reports no result before the last parallel call has ended
        turn.messages.add(ToolResult(call.id, call.name, record["content"]))
    return FunctionExecutionResult.model_validate(record)


def inner_states(turn: TurnContext) -> dict[str, Any]:
    """Return the states in which the finished tools have left their agents. One that was cut off is rolled back."""
    return {path: state for record in results_of(turn).values() for path, state in record.get("agents", {}).items()}
