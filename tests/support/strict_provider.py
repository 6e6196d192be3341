"""A scripted provider on loopback that refuses the histories which real providers refuse.

It speaks OpenAI's Chat Completions and Responses, Anthropic's Messages and Gemini's generateContent, whole or streamed.
Each rule names its source: a library's code, or a report of the error. Only llama.cpp's were seen on a live server.
Chat Completions has the rules of the strictest servers that offer it.
"""

import asyncio
import json
import re
import socket
from contextlib import closing, suppress
from itertools import count

from tests.support.citing_provider import with_citations
from tests.support.openai_provider import _completion, _items, _response, call, reasoning

HOLD, DOWN = "hold", "down"
"""Replies: none until the connection is closed, and an error that no client retries."""
AT_LIMIT, HALFWAY = "at limit", "halfway"
"""Replies: ``ANSWER`` ends at the token limit, or its stream stalls after that text."""
SEARCH = "web_search"
"""Anthropic's own tool. Its result comes only with the next response."""
CUT = '{"order":'
"""Arguments that a token limit has cut off, for OpenAI's APIs."""
ANSWER, PREAMBLE, THOUGHT = "Gladly.", "One moment.", "Hmm."
_STALL = "\0"
_ENDINGS = {
    '"stop"': '"length"',
    '"end_turn"': '"max_tokens"',
    '"STOP"': '"MAX_TOKENS"',
    "response.completed": "response.incomplete",
    '"completed", "usage"': '"incomplete", "incomplete_details": {"reason": "max_output_tokens"}, "usage"',
}


class RefusalError(Exception):
    pass


def require(condition, message):
    if not condition:
        raise RefusalError(message)


# -- the rules ---------------------------------------------------------------------------------------------------------


def check_completions(request):
    waiting, previous = [], ""
    for message in request["messages"]:
        role, content = message["role"], message.get("content")
        if role == "tool":
            # LangGraph's page INVALID_CHAT_HISTORY, also for the calls without a result
            require(message["tool_call_id"] in waiting, "a tool message has no call")
            waiting.remove(message["tool_call_id"])
            # langchain-ai/langgraphjs#506, and the types of OpenAI's SDK
            is_text = isinstance(content, str) or all(part.get("type") == "text" for part in content)
            require(is_text, "a tool message has parts other than text")
            continue
        require(not waiting, "a call has no result")
        waiting = [made["id"] for made in message.get("tool_calls") or ()]
        # mistral_common/protocol/instruct/validator.py, for both
        require(all(re.fullmatch("[a-zA-Z0-9]{9}", call_id) for call_id in waiting), "an id needs 9 letters or digits")
        require(role != "assistant" or waiting or content, "an assistant message is empty")
        # Gemma: google/adk-python#1373. Devstral, whose template skips calls and results: mistralai/mistral-vibe#255
        if role in ("user", "assistant") and not waiting:
            require(role != previous, "the roles don't alternate")
            previous = role
    require(not waiting, "a call has no result")


def check_responses(request):
    items = [] if isinstance(request["input"], str) else request["input"]
    calls = sorted(item["call_id"] for item in items if item.get("type") == "function_call")
    outputs = [item for item in items if item.get("type") == "function_call_output"]
    # openai/openai-agents-python#722
    require(calls == sorted(item["call_id"] for item in outputs), "the calls and their outputs don't match")
    for parts in (item["output"] for item in outputs if isinstance(item["output"], list)):  # the SDK's types
        require(all(part.get("type", "").startswith("input_") for part in parts), "an output has an unknown part")
    ids = [item.get("id") or "" for item in items]
    for index, item_id in enumerate(ids):
        require(not item_id or ids.count(item_id) == 1, "an item is repeated")  # agents/run_internal/items.py
        if items[index].get("type") == "reasoning":  # openai/openai-agents-python#2503
            after = [*items, {}][index + 1]
            require(after.get("role") == "assistant" or after.get("type") == "function_call", "a reasoning ends early")
        elif issued := re.fullmatch(r"(r\d+)_\d+", item_id):  # VRSEN/agency-swarm#367
            require(f"{issued[1]}_0" in ids[:index], "an item lacks its reasoning")


def check_llama_cpp(request):
    """What build 9222 refuses and OpenAI accepts. Some frameworks send that even unhosted, so these are optional."""
    require(not request.get("previous_response_id"), "the server stores no responses")
    items = request["input"] if isinstance(request.get("input"), list) else []
    for item in items:  # ggml-org/llama.cpp#26394
        require(item.get("role") != "assistant" or item.get("type") == "message", "Cannot determine type of 'item'")
    calls = [item for item in items if item.get("type") == "function_call"]
    calls += [made["function"] for message in request.get("messages", ()) for made in message.get("tool_calls") or ()]
    for made in calls:
        try:
            json.loads(made["arguments"])
        except ValueError:
            raise RefusalError("a call's arguments are not JSON") from None


def check_messages(request):
    turns = []
    for message in request["messages"]:  # the API merges neighbours of one role, says the SDK's docstring
        content = message["content"]
        blocks = [{"type": "text", "text": content}] if isinstance(content, str) else content
        require(blocks, "a message is empty")  # langchain_anthropic/chat_models.py
        if turns and turns[-1][0] == message["role"]:
            turns[-1][1].extend(blocks)
        else:
            turns.append((message["role"], list(blocks)))
    waiting, searches = [], set()
    for role, blocks in turns:
        results = [block for block in blocks if block["type"] == "tool_result"]
        # letta-ai/letta#3273 and langchain-ai/langgraph#5582
        require(sorted(waiting) == sorted(block["tool_use_id"] for block in results), "calls and results don't match")
        require(results == blocks[: len(results)], "the results don't come first")
        for parts in (block["content"] for block in results if isinstance(block.get("content"), list)):  # its types
            require(all(part.get("type") in ("text", "image", "document") for part in parts), "a block is unknown")
        # pydantic_ai/models/anthropic/_message_passes.py
        require(not (searches and role == "user" and results != blocks), "a server tool has no result")
        waiting = [block["id"] for block in blocks if block["type"] == "tool_use"]
        searches |= {block["id"] for block in blocks if block["type"] == "server_tool_use"}
        searches -= {block["tool_use_id"] for block in blocks if block["type"] == "web_search_tool_result"}
        # pydantic_ai/models/bedrock.py
        require(all(block["text"].strip() for block in blocks if block["type"] == "text"), "a text is empty")
    require(not waiting, "calls and results don't match")


def check_contents(request):
    waiting, previous = [], ""
    for content in request["contents"]:
        parts = content.get("parts")
        require(parts, "a content is empty")  # langchain_google_genai/chat_models.py
        # Gemini's guide to function calling
        responses = [part["functionResponse"]["name"] for part in parts if "functionResponse" in part]
        require(responses == waiting, "the calls and their responses don't match")
        waiting = [part["functionCall"]["name"] for part in parts if "functionCall" in part]
        require(not waiting or previous == "user", "a call follows the model's turn")  # pydantic_ai/models/google.py
        previous = content["role"]
    require(not waiting, "the calls and their responses don't match")


# -- the replies: each yields the events of a stream, and fills in the whole response ----------------------------------


def _openai_items(whole, calls, first=()):
    made = [
        call(name) | {"call_id": call_id, "arguments": CUT if arguments == CUT else json.dumps(arguments)}
        for call_id, name, arguments in calls
    ]
    return _items(whole["id"], [*first, PREAMBLE if calls else ANSWER, *made])


def completion(request, whole, calls):
    return _completion(request, whole, _openai_items(whole, calls))


async def response(request, whole, calls):
    async for event in _response(request, whole, _openai_items(whole, calls, [reasoning(THOUGHT)])):
        if event["type"] != "response.output_item.added" or event["item"]["type"] != "function_call":
            yield event
            continue
        item = event["item"]  # some clients read a call's arguments only from its deltas
        place = {"item_id": item["id"], "output_index": event["output_index"], "sequence_number": 0}
        yield event | {"item": item | {"arguments": ""}}
        yield {"type": "response.function_call_arguments.delta", "delta": item["arguments"], **place}


async def message(_request, whole, calls):
    blocks = [{"type": "text", "text": PREAMBLE if calls else ANSWER}]
    for call_id, name, arguments in calls:
        blocks.append({"type": "server_tool_use" if name == SEARCH else "tool_use", "id": call_id, "name": name})
        blocks[-1]["input"] = arguments
    whole.update(type="message", role="assistant", content=[], usage={"input_tokens": 10, "output_tokens": 2})
    yield {"type": "message_start", "message": whole}
    for index, block in enumerate(blocks):
        is_text = block["type"] == "text"
        delta = (
            {**block, "type": "text_delta"}
            if is_text
            else {"type": "input_json_delta", "partial_json": json.dumps(block["input"])}
        )
        yield {
            "type": "content_block_start",
            "index": index,
            "content_block": block | ({"text": ""} if is_text else {}),
        }
        yield {"type": "content_block_delta", "index": index, "delta": delta}
        yield {"type": "content_block_stop", "index": index}
    reasons = {"text": "end_turn", "tool_use": "tool_use", "server_tool_use": "pause_turn"}
    whole.update(content=blocks, stop_reason=reasons[blocks[-1]["type"]])
    yield {"type": "message_delta", "delta": {"stop_reason": whole["stop_reason"]}, "usage": whole["usage"]}
    yield {"type": "message_stop"}


async def content(_request, whole, calls):
    parts = [
        {"text": PREAMBLE if calls else ANSWER},
        *({"functionCall": {"name": name, "args": arguments}} for _, name, arguments in calls),
    ]
    whole.update(responseId=whole.pop("id"), modelVersion=whole.pop("model"))
    whole["candidates"] = [{"content": {"role": "model", "parts": parts}, "finishReason": "STOP", "index": 0}]
    whole["usageMetadata"] = {"promptTokenCount": 10, "candidatesTokenCount": 2, "totalTokenCount": 12}
    yield whole


APIS = {
    "/completions": (check_completions, completion),
    "/responses": (check_responses, response),
    "/messages": (check_messages, message),
    "generatecontent": (check_contents, content),
}


class StrictProvider:
    """Gives the ``replies`` in order, and then ``ANSWER``. A reply is a constant above, or the tools to call."""

    def __init__(self):
        listener = socket.create_server(("127.0.0.1", 0))
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        self.replies = []
        self.arguments = {}
        self.call_id = None
        """The id of every call; by default each has its own."""
        self.prompts = []
        """The body of each request, as text."""
        self.refusals = []
        self.max_chars = 100_000
        self.is_llama_cpp = False
        self.omits_item_ids = False
        """Whether a call that the Responses API streams has only its ``call_id``, as llama.cpp's has."""
        self.citing_replies = 0
        """How many of the next replies cite sources."""
        self.is_holding = asyncio.Event()
        self._numbers = count()
        self._connections = set()
        self._server = asyncio.ensure_future(asyncio.start_server(self._serve, sock=listener))

    async def close(self):
        (await self._server).close()
        for task in self._connections:
            task.cancel()
        await asyncio.gather(*self._connections)

    async def _serve(self, reader, writer):
        self._connections.add(asyncio.current_task())
        with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError, asyncio.CancelledError):
            head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
            body = await reader.readexactly(int(re.search(r"content-length: (\d+)", head)[1]))
            status, media_type, text = await self._answer(head.split()[1], body.decode())
            text, stall, _ = text.partition(_STALL)
            headers = f"Content-Type: {media_type}\r\nContent-Length: {len(text + stall)}\r\nConnection: close"
            writer.write(f"HTTP/1.1 {status} X\r\n{headers}\r\n\r\n{text}".encode())
            await writer.drain()
            if stall:
                await reader.read()

    async def _answer(self, path, body):
        check, events_of = next(api for mark, api in APIS.items() if mark in path)
        request = json.loads(body)
        self.prompts.append(body)
        try:
            check(request)
            if self.is_llama_cpp:
                check_llama_cpp(request)
            require(len(body) <= self.max_chars, "the prompt is too long")  # open-webui/open-webui#27599
        except RefusalError as refusal:
            self.refusals.append(str(refusal))
            return _error(400, str(refusal))
        reply = self.replies.pop(0) if self.replies else []
        if reply == DOWN:
            return _error(402, "out of credit")
        if reply == HOLD:
            self.is_holding.set()
            await asyncio.Event().wait()
        names = [] if isinstance(reply, str) else reply
        calls = [(self.call_id or f"call{next(self._numbers):05}", name, self.arguments) for name in names]
        whole = {"id": f"r{next(self._numbers)}", "model": request.get("model", "gemini")}
        shaped = _without_item_id if self.omits_item_ids else dict
        stream = events_of(request, whole, calls)
        if self.citing_replies:
            self.citing_replies -= 1
            stream = with_citations(stream, whole)
        events = [_framed(shaped(event)) async for event in stream]
        if reply == HALFWAY:
            said = next(index for index, event in enumerate(events) if ANSWER in event and "output_item" not in event)
            events.insert(said + 1, _STALL)
        if reply == AT_LIMIT:
            events, whole = list(map(_at_limit, events)), json.loads(_at_limit(json.dumps(whole)))
        if request.get("stream") or "stream" in path:
            return 200, "text/event-stream", "".join(events)
        return 200, "application/json", json.dumps(whole)


def _at_limit(text):
    for ordinary, cut_off in _ENDINGS.items():
        text = text.replace(ordinary, cut_off)
    return text


def _without_item_id(event):
    if event.get("item", {}).get("type") != "function_call":
        return event
    return event | {"item": {name: value for name, value in event["item"].items() if name != "id"}}


def _framed(event):
    name = f"event: {event['type']}\n" if "type" in event else ""
    return f"{name}data: {json.dumps(event)}\n\n"


def _error(status, text):
    error = {"type": "invalid_request_error", "code": status, "message": text}
    return status, "application/json", json.dumps({"type": "error", "error": error})
