"""Keeps a tool from running with arguments that the end of a model's stream has cut off.

LangChain completes the JSON of a streamed call, so ``{"amount": 12`` of 1250 becomes a valid call. Without a stream, it
is an invalid one. The host makes models stream, and must not change what they ask for.

*Rejected:* a callback handler. It runs after LangChain has cached the message.
"""

from __future__ import annotations

import json
from typing import Any

from langchain_core.messages import AIMessage, AIMessageChunk
from langchain_core.messages.tool import invalid_tool_call

_DECODER = json.JSONDecoder(strict=False)  # as LangChain's, it takes a line break in a string


def invalidate_cut_calls(message: AIMessage, streamed: AIMessageChunk) -> None:
    """Move the cut-off calls of a message to its ``invalid_tool_calls``. ``streamed`` is the sum of its chunks."""
    calls = [(call, _error_in(call["args"])) for call in streamed.tool_call_chunks]
    cut = [
        invalid_tool_call(name=call["name"], args=call["args"], id=call["id"], error=error)
        for call, error in calls
        if error is not None
    ]
    if not cut:
        return
    others = AIMessageChunk("", tool_call_chunks=[call for call, error in calls if error is None])
    message.tool_calls, message.invalid_tool_calls = others.tool_calls, [*others.invalid_tool_calls, *cut]
    if isinstance(message.content, list):  # with output_version="v1", it has the completed calls too
        message.content = [_corrected(block, cut) for block in message.content]


def _error_in(arguments: str | None) -> str | None:
    """Return why streamed arguments are not whole, or None. A call without arguments may have no text."""
    try:
        # Text after a whole value is no cut, and may be only in the stream, so LangChain's leniency stays for it.
        _DECODER.raw_decode((arguments or "{}").lstrip())
    except ValueError as error:
        return f"The arguments are not valid JSON, and may have been cut off: {error}"
    return None


def _corrected(block: Any, cut: list[Any]) -> Any:
    is_call = isinstance(block, dict) and block.get("type") in ("tool_call", "tool_call_chunk")
    return next(({**block, **call} for call in cut if is_call and call["id"] == block.get("id")), block)
