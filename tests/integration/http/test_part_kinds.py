"""Each kind of streamed part, where mypy can't follow it: over the wire, and into the chat page's JavaScript."""

import json
import re
import shutil
import subprocess
from pathlib import Path
from typing import get_args

import pytest

import zmqagents.http
from tests.integration.conversations.plain import PlainAdapter, PlainAgent
from tests.integration.http.servers import all_events
from tests.support.requirements import require_tool
from zmqagents.conversations import Conversation, CustomEvent, ReasoningDelta, TextDelta, ToolCall, ToolResult, host
from zmqagents.conversations.messages import TurnPart
from zmqagents.http.conversations import PART_EVENTS

STATIC = Path(zmqagents.http.__file__).with_name("static")
ERROR = "the password is hunter2"
PARTS = [
    ToolResult("c1", "read", ERROR, is_error=True),  # first, since the others quote it
    TextDelta(ERROR),
    ReasoningDelta(ERROR),
    ToolCall("c2", "report", {"text": ERROR}),
    CustomEvent(ERROR),
]
FEED_TRANSCRIPT = """
import { Transcript } from "./transcript.js";
Object.defineProperty(globalThis, "sessionStorage", { value: {} });
Object.defineProperty(globalThis, "EventSource", { value: class extends EventTarget {} });
const kinds = {};
for (const [name, data] of JSON.parse(process.argv[2])) {
  const transcript = new Transcript("");
  transcript.events.dispatchEvent(new MessageEvent(name, { data: JSON.stringify(data) }));
  kinds[name] = transcript.parts[0]?.kind ?? null;
}
console.log(JSON.stringify(kinds));
"""


async def emit_all(turn):
    for part in PARTS:
        await turn.emit(part)
    return ""


@pytest.fixture
async def chat(worker):
    await host(worker, PlainAgent(emit_all), adapter=PlainAdapter, reasoning=True)
    return Conversation(worker, "plain", "c")


@pytest.fixture
async def events(serve, worker, chat):
    client = await serve(worker, conversations=["plain"])
    accepted = await client.put("/conversations/plain/c/turns/1", json={"text": "go"})
    sent = await all_events(client, accepted.headers["location"] + "/events")
    return [event for event in sent if event.name not in ("status", "done")]


async def test_each_kind_reaches_a_python_caller_unchanged(chat):
    assert set(map(type, PARTS)) == set(get_args(TurnPart)), "add the new kind to PARTS"
    assert [part async for part in chat.stream("go")][:-1] == PARTS


async def test_each_kind_is_an_event_without_the_text_of_a_failed_tool(events):
    assert {event.name for event in events} == set(PART_EVENTS.values())
    assert ERROR not in str(events)


def kinds_on_the_page(events, folder):
    """Run the page's ``Transcript`` in Node.js, and return the kind of the part that it makes of each event."""
    for name in ("transcript.js", "api.js"):
        shutil.copy(STATIC / name, folder)
    (folder / "view.js").write_text("export function redrawNextFrame() {}")
    (folder / "package.json").write_text('{"type": "module"}')
    (folder / "feed.js").write_text(FEED_TRANSCRIPT)
    return json.loads(subprocess.check_output([require_tool("node"), folder / "feed.js", json.dumps(events)]))


async def test_chat_page_has_a_listener_and_a_view_for_each_event(events, tmp_path):
    kinds = kinds_on_the_page(events, tmp_path)
    table = (STATIC / "chat.js").read_text("utf-8").partition("const PART_VIEWS = {")[2].partition("\n};")[0]
    views = re.findall(r"^  (\w+):", table, re.MULTILINE)
    assert [name for name in PART_EVENTS.values() if kinds.get(name) not in views] == []
