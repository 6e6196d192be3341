"""A streaming chat server with one runtime, and a key for each user. It runs in any number of processes."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Annotated

from autogen_core import AgentId, AgentRuntime, MessageContext, RoutedAgent, rpc
from fastapi import Cookie, FastAPI
from fastapi.responses import StreamingResponse

from examples.streaming_chat.model import complete
from zmqagents import persistent, send_part
from zmqagents.drop_in import SingleThreadedAgentRuntime


@dataclass
class Question:
    text: str


@persistent(expire_s=3600)
class Assistant(RoutedAgent):
    def __init__(self) -> None:
        super().__init__("Answers one user")
        self.history: list[dict[str, str]] = []

    @rpc
    async def on_question(self, message: Question, ctx: MessageContext) -> None:
        self.history.append({"role": "user", "content": message.text})
        text = ""
        async for part in complete(self.history):
            text += part
            await send_part(part)
        self.history.append({"role": "assistant", "content": text})


runtime = SingleThreadedAgentRuntime(cluster=os.environ["ZMQAGENTS_CLUSTER"])


async def setup(runtime: AgentRuntime) -> None:
    await Assistant.register(runtime, "assistant", Assistant)


async def answer(question: Question, user: str) -> AsyncIterator[str]:
    async with runtime.stream(question, AgentId("assistant", user)) as parts:
        async for part in parts:
            yield part


@asynccontextmanager
async def lifespan(_app: FastAPI) -> AsyncIterator[None]:
    async with runtime:
        yield


app = FastAPI(lifespan=lifespan)


@app.post("/chat")
async def chat(question: Question, user: Annotated[str, Cookie()]) -> StreamingResponse:
    # Anyone can send this cookie. In your app, take the user from your login.
    return StreamingResponse(answer(question, user), media_type="text/plain")
