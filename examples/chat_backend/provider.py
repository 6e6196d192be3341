"""A scripted model behind OpenAI's streaming API. It enforces a rate limit, and a result for each tool call."""

import asyncio
import json
import re
import time
import uuid
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

from starlette.requests import Request
from starlette.responses import JSONResponse, StreamingResponse
from starlette.types import Receive, Scope, Send

from examples.chat_backend.settings import MODEL_LIMIT

CLOSING = (
    "I am a scripted model, and I write slowly on purpose. Reload the page, kill a worker or restart the web server"
    " while I do, and you will still read this to the end."
)


class Provider:
    """An ASGI application. Each answer takes ``answer_s``."""

    def __init__(self, limit: int = MODEL_LIMIT, answer_s: float = 5.0) -> None:
        self.limit = limit
        self.answer_s = answer_s
        self.running = 0
        self.refused: Counter[int] = Counter()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = await Request(scope, receive).json()
        refusal = self._check(request)
        if refusal is not None:
            status, message = refusal
            self.refused[status] += 1
            await JSONResponse({"error": {"message": message}}, status)(scope, receive, send)
            return
        self.running += 1
        try:
            await StreamingResponse(self._answer(request), media_type="text/event-stream")(scope, receive, send)
        finally:
            self.running -= 1

    def _check(self, request: dict[str, Any]) -> tuple[int, str] | None:
        if not request.get("stream") or not request.get("messages"):
            return 400, "This server needs messages, and stream=true."
        if not tool_calls_have_results(request["messages"]):
            return 400, "Each tool call must be followed by exactly one tool message with its id."
        return (429, f"The limit is {self.limit} requests at once.") if self.running >= self.limit else None

    async def _answer(self, request: dict[str, Any]) -> AsyncIterator[str]:
        last = request["messages"][-1]
        order = re.search(r"refund\D*(\d+)", last["content"], re.IGNORECASE)
        if last["role"] == "user" and order and request.get("tools"):
            function = {"name": "refund", "arguments": json.dumps({"order": int(order[1])})}
            call = {"index": 0, "id": f"call_{uuid.uuid4().hex}", "type": "function", "function": function}
            yield _chunk(request, {"tool_calls": [call]}, "tool_calls")
        else:
            opening = last["content"] if last["role"] == "tool" else f'You wrote "{last["content"]}"'
            async for word in self.write(f"{opening} {CLOSING}"):
                yield _chunk(request, {"content": word})
            yield _chunk(request, {}, "stop")
        yield "data: [DONE]\n\n"

    async def write(self, text: str) -> AsyncIterator[str]:
        words = re.findall(r"\S+\s*", text)
        for word in words:
            await asyncio.sleep(self.answer_s / len(words))
            yield word


def tool_calls_have_results(messages: list[dict[str, Any]]) -> bool:
    unanswered: set[str] = set()
    for message in messages:
        if message["role"] == "tool" and message["tool_call_id"] in unanswered:
            unanswered.remove(message["tool_call_id"])
        elif message["role"] == "tool" or unanswered:
            return False
        else:
            unanswered = {call["id"] for call in message.get("tool_calls") or ()}
    return not unanswered


def _chunk(request: dict[str, Any], delta: dict[str, Any], finish_reason: str | None = None) -> str:
    choices = [{"index": 0, "delta": delta, "finish_reason": finish_reason}]
    header = {"id": "scripted", "object": "chat.completion.chunk", "created": int(time.time())}
    return f"data: {json.dumps({**header, 'model': request['model'], 'choices': choices})}\n\n"


app = Provider()
