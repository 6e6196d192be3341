"""The texts and tool calls of a thread as AG-UI's messages."""

from __future__ import annotations

from typing import Any

from zmqagents.http.bodies import encode_json
from zmqagents.http.threads.thread import Card, Text

Message = dict[str, Any]


def text_message(text: Text) -> Message:
    """Return the message with a text or a reasoning."""
    if text.kind == "reasoning":
        return {"id": text.id, "role": "reasoning", "content": text.content}
    return {
        "id": text.id,
        "role": "assistant",
        "content": text.content,
        **({"name": text.source} if text.source else {}),
    }


def card_messages(card: Card) -> list[Message]:
    """Return the message with a call, and that with its result if it has one."""
    call = {
        "id": card.call_id,
        "function": {"name": card.name, "arguments": as_text(card.arguments)},
        "type": "function",
    }
    result = {"id": card.result_id, "toolCallId": card.call_id, "role": "tool", "content": as_text(card.result)}
    calling = {"id": card.message_id, "role": "assistant", "toolCalls": [call]}
    messages: list[Message] = [calling, result] if card.has_result else [calling]
    # A shortened list would look complete.
    return [{**message, "metadata": {"abridged": True}} for message in messages] if card.is_abridged else messages


def as_text(value: Any) -> str:
    """Return arguments or a result as a string, which the protocol requires."""
    return value if isinstance(value, str) else encode_json(value).decode()
