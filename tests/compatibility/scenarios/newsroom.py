"""Jobs that pass the results of turns on to steps, whose hashes must outlast new fields of our classes."""

import asyncio
from dataclasses import dataclass

from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.compatibility.claims import until_waiting
from tests.compatibility.stored.scene import releases_from
from zmqagents import step, wait_for_signal
from zmqagents.conversations import (
    Adapter,
    Conversation,
    HistoryEntry,
    InputRequest,
    ToolCall,
    ToolResult,
    TurnResponse,
    TurnResult,
    Usage,
    host,
)
from zmqagents.conversations.messages import load

RELEASES = releases_from("0.6.0")

JOBS = ("fresh", "replayed", "awaited")
"""How a job gets its responses. Each way has given them another hash."""
TOPICS = ("tea", "coffee")
STORED_ENTRY = {"turn_id": "t0", "role": "user", "finished": "2026-01-01T00:00:00Z"}
STORED_ENTRY |= dict.fromkeys(["cancelled", "stopped", "truncated", "failed"], False)
"""As a step's own code gets it from ``history``: it has passed through no journal."""
filed = []


class Writer(Adapter):
    @classmethod
    def accepts(cls, agent):
        return True

    async def run(self, turn):
        await turn.emit(ToolCall("c1", "save", {}))
        await turn.emit(ToolResult("c1", "save", None))
        requests = (InputRequest("r1", "approval", tool="print"),) if turn.input.text == "tea" else ()
        return TurnResult({}, TurnResponse(turn.input.text, requests=requests, usage=Usage(0, len(requests))))


@dataclass
class Draft:
    response: TurnResponse


async def submit(chat, topic):
    await chat.submit(topic, turn_id="t1")


def file(value):
    filed.append(value)
    return getattr(value, "text", "")


class Editor(RoutedAgent):
    def __init__(self, half):
        super().__init__("Publishes drafts")
        self._half = half

    @rpc
    async def on_job(self, message: str, ctx: MessageContext) -> str:
        chats = [Conversation(self.runtime, "writer", f"{message}-{topic}") for topic in TOPICS]
        drafts = []
        for chat, topic in zip(chats, TOPICS, strict=True):
            if message == "awaited":
                await step("submit", submit, chat, topic)
                drafts.append(await chat.turn("t1").result())
            else:
                drafts.append(await step("draft", chat.send, topic))
        histories = [await step("history", chat.history) for chat in chats]
        if message == "replayed":
            await wait_for_signal("reviewed")
        await step("file", file, drafts[0])
        await step("file requests", file, drafts[0].requests)
        await step("file histories", file, histories)
        await step("file", file, load(HistoryEntry, STORED_ENTRY))
        # Only the hashes can tell which of these steps is which.
        order = drafts if self._half == "begin" else drafts[::-1]
        texts = await asyncio.gather(*(step("file each", file, draft) for draft in order))
        assert texts == [draft.text for draft in order]
        child = await self.runtime.submit(Draft(drafts[0]), AgentId("editor", "archive"))
        await child.result()
        await wait_for_signal("publish")
        return " ".join(draft.text for draft in drafts)

    @rpc
    async def on_draft(self, message: Draft, ctx: MessageContext) -> str:
        return file(message)


async def start(scene):
    filed.clear()
    runtime = scene.runtime()
    await Editor.register(runtime, "editor", lambda: Editor(scene.half))
    await host(runtime, object(), name="writer", adapter=Writer)
    await runtime.start()
    return runtime


async def begin(scene):
    runtime = await start(scene)
    jobs = {name: await runtime.submit(name, AgentId("editor", name), job_id=name) for name in JOBS}
    await until_waiting(jobs["replayed"], "reviewed")
    await jobs["replayed"].signal("reviewed")
    for job in jobs.values():
        assert (await until_waiting(job, "publish")).warnings == ()


async def finish(scene):
    runtime = await start(scene)
    for name in JOBS:
        job = runtime.job(AgentId("editor", name), name)
        await job.signal("publish")
        outcome = await job.result(), (await job.status()).warnings
        assert outcome == ("tea coffee", ()), (name, outcome)
    assert not filed
