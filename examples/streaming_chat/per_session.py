"""A streaming chat server with a runtime for each session. It needs all sessions in one process.

As in most such apps, the rest of an interrupted answer stays in the queue, and is taken for the next one.
"""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Annotated

from autogen_core import AgentId, AgentRuntime, MessageContext, RoutedAgent, rpc
from fastapi import Cookie, FastAPI
from fastapi.responses import StreamingResponse

from examples.streaming_chat.model import complete
from zmqagents.drop_in import SingleThreadedAgentRuntime


@dataclass
class Question:
    text: str


class Assistant(RoutedAgent):
    def __init__(self, queue: asyncio.Queue[str | None]) -> None:
        super().__init__("Answers one user")
        self.queue = queue
        self.history: list[dict[str, str]] = []

    @rpc
    async def on_question(self, message: Question, ctx: MessageContext) -> None:
        self.history.append({"role": "user", "content": message.text})
        text = ""
        async for part in complete(self.history):
            text += part
            await self.queue.put(part)
        self.history.append({"role": "assistant", "content": text})


sessions: dict[str, tuple[AgentRuntime, asyncio.Queue[str | None]]] = {}


async def open_session() -> tuple[AgentRuntime, asyncio.Queue[str | None]]:
    runtime = SingleThreadedAgentRuntime()
    queue: asyncio.Queue[str | None] = asyncio.Queue()
    await Assistant.register(runtime, "assistant", lambda: Assistant(queue))
    runtime.start()
    return runtime, queue


async def answer(question: Question, user: str) -> AsyncIterator[str]:
    if user not in sessions:
        sessions[user] = await open_session()
    runtime, queue = sessions[user]
    call = asyncio.create_task(runtime.send_message(question, AgentId("assistant", "default")))
    call.add_done_callback(lambda _: queue.put_nowait(None))
    while (part := await queue.get()) is not None:
        yield part
    await call


app = FastAPI()


@app.post("/chat")
async def chat(question: Question, user: Annotated[str, Cookie()]) -> StreamingResponse:
    # Anyone can send this cookie. In your app, take the user from your login.
    return StreamingResponse(answer(question, user), media_type="text/plain")
