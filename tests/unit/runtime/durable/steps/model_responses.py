"""Requests through the real SDKs of OpenAI and Anthropic, which a mock transport answers."""

from __future__ import annotations

import datetime as dt
import enum
import json
import sys
from dataclasses import dataclass
from functools import partial
from typing import Any

import anthropic
import openai
from pydantic import BaseModel, HttpUrl, field_validator


class Size(enum.Enum):
    SMALL = "small"


class City(BaseModel):
    name: str
    size: Size
    founded: dt.date
    site: HttpUrl


class Suburb(City):
    @field_validator("name")
    @classmethod
    def rename(cls, name):
        return f"Neu-{name}"


@dataclass
class Noted:
    response: Any


ULM = json.dumps({"name": "Ulm", "size": "small", "founded": "0854-07-22", "site": "https://ulm.example/"})
TOOLS = [openai.pydantic_function_tool(City)]


def client_of(sdk, body):
    """A client that gets ``body`` for any request; a list as a stream of events."""
    base = next(cls for cls in sdk.DefaultAsyncHttpxClient.__mro__ if cls.__name__ == "AsyncClient")
    http = sys.modules[base.__module__.partition(".")[0]]
    content = {"json": body}
    if isinstance(body, list):
        content = {"text": "".join(f"event: {one.get('type')}\ndata: {json.dumps(one)}\n\n" for one in body)}
    headers = {"x-request-id": "req-1", "request-id": "req-1"}
    transport = http.MockTransport(lambda _: http.Response(200, headers=headers, **content))
    return sdk.AsyncClient(api_key="none", base_url="http://127.0.0.1", http_client=base(transport=transport))


async def request(resource, method, final, **options):
    if method != "stream":
        return await getattr(resource, method)(model="m", **options)
    async with resource.stream(model="m", **options) as stream:
        return await getattr(stream, final)()


async def chat(method="create", changes=(), **options):
    call = {"index": 0, "id": "c", "type": "function", "function": {"name": "City", "arguments": ULM}}
    message = {"role": "assistant", "content": ULM, "tool_calls": [call]}
    choice = {"index": 0, "finish_reason": "stop", "delta" if method == "stream" else "message": message}
    body = {"id": "1", "object": "chat.completion", "created": 1, "model": "m", "choices": [choice], **dict(changes)}
    body = {name: value for name, value in body.items() if value is not None}
    chunks = [body | {"object": "chat.completion.chunk", "choices": [{"index": 0, "delta": {}}]}]
    chunks.append(chunks[0] | {"choices": [choice]})
    async with client_of(openai, chunks if method == "stream" else body) as client:
        return await request(client.chat.completions, method, "get_final_completion", messages=[], **options)


async def responses(method="create", changes=(), **options):
    text = {"type": "output_text", "text": ULM, "annotations": []}
    message = {"type": "message", "id": "m", "role": "assistant", "status": "completed", "content": [text]}
    call = {"type": "function_call", "call_id": "c", "name": "City", "arguments": ULM}
    body = {"id": "1", "object": "response", "created_at": 1, "model": "m", "output": [message, call]}
    body |= {"text": {"format": {"type": "json_schema", "name": "City", "schema": {"type": "object"}}}}
    body |= {"parallel_tool_calls": True, "tool_choice": "auto", "tools": [], **dict(changes)}
    events = [{"type": f"response.{name}", "response": body} for name in ("created", "completed")]
    async with client_of(openai, events if method == "stream" else body) as client:
        return await request(client.responses, method, "get_final_response", input="", **options)


async def embeddings():
    async with client_of(openai, {"data": [{"embedding": [0.5, 1.5]}]}) as client:
        return await client.embeddings.create(model="m", input="")


async def messages(method="create", changes=(), **options):
    text, usage = {"type": "text", "text": ULM}, {"input_tokens": 1, "output_tokens": 1}
    call = {"type": "tool_use", "id": "c", "name": "City", "input": {"name": "Ulm"}}
    body = {"id": "1", "type": "message", "role": "assistant", "model": "m", "content": [text, call], "usage": usage}
    body |= dict(changes)
    events = [
        {"type": "message_start", "message": body | {"content": []}},
        {"type": "content_block_start", "index": 0, "content_block": text},
        {"type": "content_block_stop", "index": 0},
        {"type": "message_stop"},
    ]
    async with client_of(anthropic, events if method == "stream" else body) as client:
        return await request(client.messages, method, "get_final_message", messages=[], max_tokens=9, **options)


async def shaped(shape, function):
    return shape(await function())


parsed_chat = partial(chat, "parse", response_format=City, tools=TOOLS)
parsed_message = partial(messages, "parse", output_format=City)
REQUESTS = {
    "chat": chat,
    "chat of another provider": partial(chat, changes={"service_tier": "on_demand", "x_groq": {"id": 1}}),
    "chat without required fields": partial(chat, changes={"id": None, "created": None}),
    "chat parsed": parsed_chat,
    "chat with parsed arguments": partial(chat, "parse", tools=TOOLS),
    "chat streamed": partial(chat, "stream"),
    "chat streamed and parsed": partial(chat, "stream", response_format=City, tools=TOOLS),
    "responses": responses,
    "responses with a new item": partial(responses, changes={"output": [{"type": "hologram", "depth": 3}]}),
    "responses parsed": partial(responses, "parse", text_format=City, tools=TOOLS),
    "responses with parsed arguments": partial(responses, "parse", tools=TOOLS),
    "responses streamed": partial(responses, "stream", text_format=City),
    "responses parsed with a new value": partial(responses, "parse", {"status": "tired"}, text_format=City),
    "chat with a validator": partial(chat, "parse", response_format=Suburb),
    "messages with a validator": partial(messages, "parse", output_format=Suburb),
    "embeddings": embeddings,
    "messages": messages,
    "messages with a new reason": partial(messages, changes={"stop_reason": "tired"}),
    "messages with a new block": partial(messages, changes={"content": [{"type": "hologram", "depth": 3}]}),
    "messages parsed": parsed_message,
    "messages streamed": partial(messages, "stream"),
    "messages streamed and parsed": partial(messages, "stream", output_format=City),
    "a message": partial(shaped, lambda one: one.choices[0].message, parsed_chat),
    "tool calls": partial(shaped, lambda one: one.choices[0].message.tool_calls, parsed_chat),
    "blocks": partial(shaped, lambda one: one.content, parsed_message),
    "in a list": partial(shaped, lambda one: [one], chat),
    "in containers": partial(shaped, lambda one: {1: (one, [one], dt.date.min)}, parsed_chat),
    "in a dataclass": partial(shaped, Noted, parsed_message),
}
