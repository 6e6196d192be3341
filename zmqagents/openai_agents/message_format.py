"""The ``MessageFormat`` of OpenAI's Agents SDK, whose messages are the input items of the Responses API."""

from collections.abc import Iterator
from typing import Any

from zmqagents.conversations.formats import ShownPart
from zmqagents.conversations.messages import TextEdit, ToolCall, ToolResult, TurnInput
from zmqagents.openai_agents.adapter import OpenAIAgentsAdapter
from zmqagents.openai_agents.parts import parsed

_FAILED = "An error occurred while "  # the SDK's default text; an item has no other mark of a failure


def load(data: Any) -> Any:
    """Return an input item. Only what the history needs is checked, since the API keeps gaining types of items."""
    has_wrong_role = data.get("role") not in ("user", "assistant", "system", "developer")
    if data.get("type", "message") == "message" and (has_wrong_role or data.get("tool_calls")):
        raise ValueError("expected an input item of the Responses API; this may be a Chat Completions message")
    list(parts_of([data]))  # raises if a member is missing
    return data


def parts_of(messages: list[Any]) -> Iterator[ShownPart]:
    """Yield what the history shows. As in a turn, that excludes the calls of hosted and local tools."""
    for item in messages:
        kind = item.get("type", "message")
        if kind == "message" and item["role"] in ("user", "assistant"):
            blocks = [{"text": item["content"]}] if isinstance(item["content"], str) else item["content"]
            texts = filter(None, (block.get("text") or block.get("refusal") for block in blocks))
            yield TurnInput("\n\n".join(texts)) if item["role"] == "user" else TextEdit("".join(texts))
        elif kind == "function_call":
            yield ToolCall(item["call_id"], item["name"], parsed(item["arguments"]))
        elif kind.endswith("_call") and item.get("call_id"):
            yield ToolCall(item["call_id"], "")
        elif kind.endswith("_output") and item.get("call_id"):
            yield ToolResult(item["call_id"], "", item.get("output"), str(item.get("output")).startswith(_FAILED))


async def state_of(adapter: OpenAIAgentsAdapter, messages: list[Any], _values: object) -> Any:
    """Return the adapter's state. The items don't name their agent, so the next turn starts at the hosted one."""
    return {"items": messages, "agent": adapter.agent.name}


async def exported(_adapter: object, state: Any) -> list[Any]:
    """Return the session's items."""
    return list(state["items"])
