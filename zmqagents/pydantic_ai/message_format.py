"""The ``MessageFormat`` of Pydantic AI."""

import json
from collections.abc import Iterator
from typing import Any

from pydantic_ai.messages import ModelMessage, ModelMessagesTypeAdapter, TextContent

from zmqagents.conversations.formats import ShownPart
from zmqagents.conversations.messages import TextEdit, ToolCall, ToolResult, TurnInput
from zmqagents.pydantic_ai.adapter import PydanticAIAdapter
from zmqagents.pydantic_ai.compat import has_system_prompt

_RETRIES = ("retry-feedback", "retry-prompt")  # older versions have only the second, which may also answer a tool call


def load(data: Any) -> ModelMessage:
    """Return a message from its JSON form."""
    return ModelMessagesTypeAdapter.validate_json(json.dumps([data]))[0]  # only JSON mode decodes bytes


def parts_of(messages: list[Any]) -> Iterator[ShownPart]:
    """Yield what the history shows. As in a turn, that excludes a text which an output validator has rejected."""
    for index, message in enumerate(messages):
        following = messages[min(index + 1, len(messages) - 1)]
        if message.kind == "response":
            if not any(part.part_kind in _RETRIES and not getattr(part, "tool_name", "") for part in following.parts):
                yield TextEdit(message.text or "")
            yield from (ToolCall(call.tool_call_id, call.tool_name, call.args_as_dict()) for call in message.tool_calls)
            continue
        # Within a run, a prompt is a tool's `content`. Between two runs, the user's may share a request with results.
        is_in_run = index > 0 and following.run_id and messages[index - 1].run_id == following.run_id
        for part in message.parts:
            if part.part_kind == "user-prompt" and not is_in_run:
                items = [part.content] if isinstance(part.content, str) else part.content
                texts = (item.content if isinstance(item, TextContent) else item for item in items)
                yield TurnInput("\n\n".join(text for text in texts if isinstance(text, str)))
            elif part.part_kind in ("tool-return", "retry-prompt") and part.tool_name:
                yield ToolResult(part.tool_call_id, "", part.content, getattr(part, "outcome", "") != "success")


async def state_of(adapter: PydanticAIAdapter, messages: list[Any], _values: object) -> Any:
    """Return the adapter's state. Raises ValueError, since a run adds the system prompt only to an empty history."""
    kinds = {part.part_kind for message in messages for part in message.parts}
    if has_system_prompt(adapter.agent) and "system-prompt" not in kinds:
        raise ValueError("the agent would lose its system_prompt: begin with a SystemPromptPart, or use instructions=")
    return {"messages": ModelMessagesTypeAdapter.dump_python(messages, mode="json")}


async def exported(_adapter: object, state: Any) -> list[Any]:
    """Return the stored messages."""
    return list(state["messages"])
