"""A scripted server on loopback for OpenAI's Responses and Chat Completions APIs, with and without streams.

A reply is a text, an item, an HTTP status, or a list of texts and items. An async function in that list runs when the
server gets there, and breaks the stream if it returns True. ``CUT_OFF`` ends a Chat Completions stream early, but in
good order.
"""

import asyncio
import json
import re
import socket
from contextlib import closing, suppress

import openai

INPUT_TOKENS, OUTPUT_TOKENS = 10, 2
CUT_OFF = {"type": "cut_off"}


def call(name, /, **arguments):
    return {"type": "function_call", "name": name, "arguments": json.dumps(arguments)}


def reasoning(text):
    return {"type": "reasoning", "summary": [{"type": "summary_text", "text": text}], "encrypted_content": "sealed"}


def client_of(url):
    return openai.AsyncOpenAI(
        base_url=url, api_key="unused", max_retries=0, http_client=openai.DefaultAsyncHttpxClient(trust_env=False)
    )


class Provider:
    def __init__(self):
        listener = socket.create_server(("127.0.0.1", 0))
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        self._server = asyncio.ensure_future(asyncio.start_server(self._serve, sock=listener))
        self._client = client_of(self._url)
        self._responders = []
        self._connections = set()

    def client(self, respond):
        """Return a client whose requests go to an async function, which returns the reply's id and the reply."""
        self._responders.append(respond)
        return self._client.with_options(base_url=f"{self._url}/{len(self._responders) - 1}")

    async def close(self):
        await self._client.close()
        (await self._server).close()
        for task in self._connections:
            task.cancel()
        await asyncio.gather(*self._connections)

    async def _serve(self, reader, writer):
        self._connections.add(asyncio.current_task())
        with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError, asyncio.CancelledError):
            while True:
                head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
                request = json.loads(await reader.readexactly(int(re.search(r"content-length: (\d+)", head)[1])))
                await _answer(writer, request, *await self._responders[int(head.split("/")[1])](request))


async def _answer(writer, request, reply_id, reply):
    def send(text):
        writer.write(f"{len(text):x}\r\n{text}\r\n".encode())

    status = reply if isinstance(reply, int) else 200
    is_streamed = request.get("stream") and status == 200
    media_type = "text/event-stream" if is_streamed else "application/json"
    writer.write(f"HTTP/1.1 {status} X\r\nContent-Type: {media_type}\r\nTransfer-Encoding: chunked\r\n\r\n".encode())
    whole = {"error": {"message": "scripted"}}
    if status == 200:
        whole = {"id": reply_id, "model": request["model"]}
        api = _completion if "messages" in request else _response
        async for event in api(request, whole, _items(reply_id, reply)):
            if is_streamed:
                send(f"data: {json.dumps(event)}\n\n")
    if not is_streamed:
        send(json.dumps(whole))
    send("")


async def _items(reply_id, reply):
    for number, entry in enumerate(reply if isinstance(reply, list) else [reply]):
        item = {"id": f"{reply_id}_{number}"}
        if isinstance(entry, str):
            content = [{"type": "output_text", "text": entry, "annotations": []}]
            yield item | {"type": "message", "role": "assistant", "status": "completed", "content": content}
        elif isinstance(entry, dict):
            yield item | ({"call_id": f"call_{item['id']}"} if entry["type"] == "function_call" else {}) | entry
        elif await entry():
            raise ConnectionError


def _words(blocks):
    return [word for block in blocks for word in re.findall(r"\S+\s*", block["text"])]


async def _response(_request, whole, items):
    """Yield the events of the Responses API, and fill in the whole response."""
    whole.update(object="response", created_at=1, output=[], tools=[], tool_choice="auto", parallel_tool_calls=True)
    yield {"type": "response.created", "response": whole, "sequence_number": 0}
    async for item in items:
        place = {"output_index": len(whole["output"]), "sequence_number": 0}
        yield {"type": "response.output_item.added", "item": item, **place}
        for kind, member in (("output_text", "content"), ("reasoning_summary_text", "summary")):
            for word in _words(item.get(member, ())):
                delta = {"delta": word, "item_id": item["id"], f"{member}_index": 0, "logprobs": []}
                yield {"type": f"response.{kind}.delta", **delta, **place}
        yield {"type": "response.output_item.done", "item": item, **place}
        whole["output"].append(item)
    whole["status"] = "completed"
    whole["usage"] = {
        "input_tokens": INPUT_TOKENS,
        "output_tokens": OUTPUT_TOKENS,
        "total_tokens": INPUT_TOKENS + OUTPUT_TOKENS,
        "input_tokens_details": {"cached_tokens": 0, "cache_write_tokens": 0},
        "output_tokens_details": {"reasoning_tokens": 0},
    }
    yield {"type": "response.completed", "response": whole, "sequence_number": 0}


async def _completion(request, whole, items):
    """Yield the chunks of the Chat Completions API, and fill in the whole completion."""
    header, text, calls = {**whole, "object": "chat.completion.chunk", "created": 1}, "", []

    def chunk(finish_reason=None, **delta):
        return {**header, "choices": [{"index": 0, "delta": delta, "finish_reason": finish_reason}]}

    async for item in items:
        if item["type"] == CUT_OFF["type"]:
            return
        for word in _words(item.get("content", ())):
            text += word
            yield chunk(content=word)
        if item["type"] == "function_call":
            function = {"name": item["name"], "arguments": item["arguments"]}
            calls.append({"id": item["call_id"], "type": "function", "function": function})
            yield chunk(tool_calls=[{"index": len(calls) - 1, **calls[-1]}])
    yield chunk(reason := "tool_calls" if calls else "stop")
    usage = {"prompt_tokens": INPUT_TOKENS, "completion_tokens": OUTPUT_TOKENS}
    usage["total_tokens"] = sum(usage.values())
    if request.get("stream_options", {}).get("include_usage"):
        yield {**header, "choices": [], "usage": usage}
    message = {"role": "assistant", "content": text or None, "tool_calls": calls or None}
    whole.update(object="chat.completion", created=1, usage=usage)
    whole["choices"] = [{"index": 0, "message": message, "finish_reason": reason}]
