"""A page of AG-UI, which uploads all its messages with each run."""

from __future__ import annotations

import json
import secrets
from typing import Any

import httpx

from benchmarks.wire import BenchError

Message = dict[str, Any]


def _apply(page: list[Message], event: dict[str, Any]) -> None:
    """As AG-UI's client does, for an agent that does one thing at a time."""
    match event["type"]:
        case "MESSAGES_SNAPSHOT":
            page[:] = event["messages"]
        case "TEXT_MESSAGE_START":
            page.append({"id": event["messageId"], "role": "assistant", "content": ""})
        case "TEXT_MESSAGE_CONTENT":
            page[-1]["content"] += event["delta"]
        case "TOOL_CALL_START":
            function = {"name": event["toolCallName"], "arguments": ""}
            call = {"id": event["toolCallId"], "type": "function", "function": function}
            page.append({"id": event["parentMessageId"], "role": "assistant", "toolCalls": [call]})
        case "TOOL_CALL_ARGS":
            page[-1]["toolCalls"][0]["function"]["arguments"] += event["delta"]
        case "TOOL_CALL_RESULT":
            ids = {"id": event["messageId"], "toolCallId": event["toolCallId"]}
            page.append({**ids, "role": "tool", "content": event["content"]})


def events_in(response: httpx.Response) -> list[dict[str, Any]]:
    """Return the JSON events of a stream."""
    return [json.loads(line[5:]) for line in response.text.splitlines() if line.startswith("data: {")]


async def run_ag_ui(
    client: httpx.AsyncClient, name: str, thread_id: str, page: list[Message], question: str = ""
) -> int:
    """Ask, or just load the thread, and return the size of the response. Raises BenchError unless the run finishes."""
    if question:
        page.append({"id": secrets.token_hex(16), "role": "user", "content": question})
    run = {"threadId": thread_id, "runId": secrets.token_hex(16), "messages": page}
    response = (await client.post(f"/ag-ui/{name}", json=run)).raise_for_status()
    events = events_in(response)
    if events[-1]["type"] != "RUN_FINISHED":
        raise BenchError(f"the run has not finished: {events[-1]}")
    for event in events:
        _apply(page, event)
    return len(response.content)
