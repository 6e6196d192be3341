"""Carries the content of messages past the SDK, as plain JSON.

The SDK converts all that it sees to Protobuf and back, value by value, in Python and on the event loop: about ten
seconds per megabyte of numbers, which also become floats. So a request's parts and metadata are lifted out before the
SDK reads it. In a response, files and data are packed into one opaque part, and unpacked once the SDK has written it.
"""

from __future__ import annotations

import base64
import re
from collections.abc import AsyncGenerator, AsyncIterable
from typing import Any, NamedTuple

import msgspec
from a2a.types.a2a_pb2 import Part
from sse_starlette.event import ensure_bytes
from starlette.requests import Request
from starlette.types import Message

from zmqagents.http.bodies import encode_json
from zmqagents.http.problems import ProblemError

CONTENT = "zmqagents.a2a.content"
"""The member of the ASGI scope that holds the request's ``MessageContent``."""
MAX_ENVELOPE_BYTES = 32 << 10  # of what the SDK reads: ids, the configuration, and fields that nobody uses

_PACKED = "zmqagents.parts"
_PACKED_PART = re.compile(rf'\{{"raw": ?"([^"]*)", ?"filename": ?"{re.escape(_PACKED)}"\}}')
"""The pattern of a packed part. No text matches, since its quotes are escaped."""


class MessageContent(NamedTuple):
    """Members of a request's message, as they came."""

    parts: list[Any]
    metadata: Any


async def without_content(request: Request, *, is_json_rpc: bool) -> Request:
    """Return the request for the SDK, with a placeholder for the parts. Raises ProblemError."""
    body = await request.body()
    try:
        document = msgspec.json.decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        if len(body) > MAX_ENVELOPE_BYTES:
            raise ProblemError("invalid-json", f"the body is not valid JSON: {error}") from None
        return request  # the SDK has the protocol's error for it
    params = document.get("params") if is_json_rpc and isinstance(document, dict) else document
    if isinstance(params, dict):
        params.pop("metadata", None)
        message = params.get("message")
        if isinstance(message, dict) and isinstance(message.get("parts"), list) and message["parts"]:
            request.scope[CONTENT] = MessageContent(message["parts"], message.pop("metadata", None))
            message["parts"] = [{"text": ""}]
    envelope = msgspec.json.encode(document)
    if len(envelope) > MAX_ENVELOPE_BYTES:
        raise ProblemError(
            "too-large", f"apart from parts and metadata, a request may have {MAX_ENVELOPE_BYTES:,} bytes"
        )
    pending: list[Message] = [{"type": "http.request", "body": envelope}]

    async def receive() -> Message:
        return pending.pop() if pending else await request.receive()

    return Request(request.scope, receive)


def packed(parts: list[dict[str, Any]]) -> Part:
    """Return one part that stands for these, which have A2A's JSON form."""
    return Part(raw=encode_json(parts)[1:-1], filename=_PACKED)


def unpacked(document: str) -> str:
    """Return JSON that the SDK has written, with the parts that were ``packed``."""
    return _PACKED_PART.sub(lambda found: base64.b64decode(found[1]).decode(), document)


async def unpacked_events(events: AsyncIterable[Any], line_end: str) -> AsyncGenerator[bytes]:
    """Yield the SDK's events, encoded. They are dictionaries for JSON-RPC, and objects for HTTP+JSON."""
    try:
        async for event in events:
            fields = event if isinstance(event, dict) else vars(event)
            fields["data"] = unpacked(fields["data"])
            yield ensure_bytes(event, line_end)
    finally:
        if isinstance(events, AsyncGenerator):
            await events.aclose()
