"""Jobs that pass the results of turns on. One release runs ``begin`` and crashes, and another runs ``finish``.

Arguments: that function's name, a store's URL, and the cluster's name. It prints the version of zmqagents.
"""

import asyncio
import os
import sys
from dataclasses import dataclass

from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.compatibility.claims import until_waiting
from zmqagents import ZmqAgentRuntime, __version__, step, wait_for_signal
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
    def __init__(self):
        super().__init__("Publishes drafts")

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
        order = drafts if sys.argv[1] == "begin" else drafts[::-1]
        texts = await asyncio.gather(*(step("file each", file, draft) for draft in order))
        assert texts == [draft.text for draft in order]
        child = await self.runtime.submit(Draft(drafts[0]), AgentId("editor", "archive"))
        await child.result()
        await wait_for_signal("publish")
        return " ".join(draft.text for draft in drafts)

    @rpc
    async def on_draft(self, message: Draft, ctx: MessageContext) -> str:
        return file(message)


async def begin(runtime):
    jobs = {name: await runtime.submit(name, AgentId("editor", name), job_id=name) for name in JOBS}
    await until_waiting(jobs["replayed"], "reviewed")
    await jobs["replayed"].signal("reviewed")
    for job in jobs.values():
        assert (await until_waiting(job, "publish")).warnings == ()


async def finish(runtime):
    for name in JOBS:
        job = runtime.job(AgentId("editor", name), name)
        await job.signal("publish")
        outcome = await job.result(), (await job.status()).warnings
        assert outcome == ("tea coffee", ()), (name, outcome)
    assert not filed


async def main(half, url, cluster):
    runtime = ZmqAgentRuntime(cluster=cluster, discovery="none", listen="loopback", state=url, strict_replay=True)
    await Editor.register(runtime, "editor", Editor)
    await host(runtime, object(), name="writer", adapter=Writer)
    await runtime.start()
    await {"begin": begin, "finish": finish}[half](runtime)
    print(__version__, flush=True)  # noqa: T201
    os._exit(0)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
