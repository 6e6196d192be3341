"""Removes from a chat request what the server doesn't read, so that it doesn't count against the limit on JSON values.

The plain client sends its whole chat each time, and any client returns the assistant's message with an approval. Both
hold all results of tools. They are skipped here as raw bytes, which builds no values.
"""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec import Raw, Struct

from zmqagents.http.ai_sdk.page import UNREAD_OUTPUT
from zmqagents.http.ai_sdk.requests import ChatRequest, UIMessage, UIPart, is_question, message_to_read


def _with_raw_fields(cls: type[Struct], *, decoded: tuple[str, ...]) -> Any:
    """Return a class with the same JSON members, of which only those named are decoded."""
    fields: list[Any] = []
    for field in msgspec.structs.fields(cls):
        if field.name in decoded:
            fields.append((field.name, field.type, msgspec.field(default=field.default, name=field.encode_name)))
        elif field.required:
            fields.append((field.name, Raw, msgspec.field(name=field.encode_name)))
        else:
            fields.append((field.name, Raw, msgspec.field(default=Raw(), name=field.encode_name)))
    return msgspec.defstruct(cls.__name__, fields, omit_defaults=True, gc=False)


_Request = _with_raw_fields(ChatRequest, decoded=("message_id",))
_Message = _with_raw_fields(UIMessage, decoded=("id",))
_Part = _with_raw_fields(UIPart, decoded=("type", "tool_call_id"))

_decode_messages = msgspec.json.Decoder(list[_Message]).decode  # type: ignore[valid-type]
_decode_parts = msgspec.json.Decoder(list[_Part]).decode  # type: ignore[valid-type]


def without_unread_values(body: bytes) -> bytes:
    """Return a request with only the message that is read, and without the results of its tools.

    An invalid request is returned as it is, so that the route can say what is wrong with it.
    """
    try:
        request = msgspec.json.decode(body, type=_Request)
        message = msgspec.json.decode(request.only_message or b"null", type=_Message | None)
        if message is None:
            message = message_to_read(_decode_messages(request.messages), request.message_id)
        message.parts = _decode_parts(message.parts)
    except msgspec.DecodeError, UnicodeDecodeError, IndexError:
        return body
    for part in message.parts:
        if part.output and not is_question(part):
            part.output = UNREAD_OUTPUT
    request.messages = [message]
    request.only_message = None
    return msgspec.json.encode(request)
