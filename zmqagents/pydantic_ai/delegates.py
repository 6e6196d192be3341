"""Tells the model of a stopped turn what the delegates of its interrupted tools had done.

A delegate's messages are lost with the tool that runs it, and a replay never enters an unfinished tool. So each tool
call that a delegate finishes is also an entry in the turn's log.
"""

from __future__ import annotations

import uuid
from collections import Counter
from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import Any

from pydantic_ai.messages import ModelMessage, ModelRequest, ModelResponse, ToolCallPart, ToolReturnPart

from zmqagents._tasks import setting
from zmqagents.conversations import ToolResult, TurnContext
from zmqagents.conversations.finished_calls import new_call_id

MAX_RESULT_CHARS = 20_000  # the call's step has all of it

_enclosing_id: ContextVar[str] = ContextVar("zmqagents_pydantic_ai_enclosing_call", default="")


def within(call: ToolCallPart) -> AbstractContextManager[None]:
    """Attribute the delegates' calls in the block to this tool call of the hosted agent."""
    return setting(_enclosing_id, call.tool_call_id)


async def log_call(turn: TurnContext, call: ToolCallPart, result: ToolResult) -> None:
    """Log a delegate's finished tool call. Call this within the tool's step, whose end persists the entry."""
    if turn.runs_function and not _enclosing_id.get():  # no hosted agent of Pydantic AI would read it
        return
    try:
        text = ToolReturnPart(call.tool_name, result.result).model_response_str()
    except TypeError, ValueError:  # it is no JSON data
        text = repr(result.result)
    if len(text) > MAX_RESULT_CHARS:
        text = f"{text[:MAX_RESULT_CHARS]} [truncated]"
    entry = {
        "delegated": new_call_id(uuid.uuid4().hex),  # the delegate's own id may occur in the history already
        "within": _enclosing_id.get(),
        "name": call.tool_name,
        "arguments": call.args_as_json_str(),
        "result": text,
    }
    await turn.log_from_any_loop(entry)


def lost_calls(log: list[Any], before: list[ModelMessage], after: list[ModelMessage]) -> list[ModelMessage]:
    """Return the logged calls whose enclosing tools have not returned between these two histories."""
    succeeded = _returns_in(after, "success") - _returns_in(before, "success")
    interrupted = _returns_in(after, "interrupted") - _returns_in(before, "interrupted")
    returned = succeeded.keys() - interrupted.keys()  # some providers repeat ids
    messages: list[ModelMessage] = []
    for entry in log:
        if "delegated" in entry and entry["within"] not in returned:
            messages.append(ModelResponse([ToolCallPart(entry["name"], entry["arguments"], entry["delegated"])]))
            messages.append(ModelRequest([ToolReturnPart(entry["name"], entry["result"], entry["delegated"])]))
    return messages


def _returns_in(messages: list[ModelMessage], outcome: str) -> Counter[str]:
    parts = (part for message in messages for part in message.parts)
    return Counter(part.tool_call_id for part in parts if isinstance(part, ToolReturnPart) and part.outcome == outcome)
