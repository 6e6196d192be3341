"""The web server. It holds no state, so it can restart at any time: uvicorn examples.chat_backend.web:app"""

import logging
from collections.abc import AsyncIterable, AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated, Literal

import fastapi
from autogen_agentchat.messages import ModelClientStreamingChunkEvent, ToolCallRequestEvent
from autogen_core.exceptions import UndeliverableException
from fastapi import Body, Depends, FastAPI, Header, Request
from fastapi.responses import FileResponse, JSONResponse
from fastapi.sse import EventSourceResponse, ServerSentEvent

from examples.chat_backend.settings import RETRY
from zmqagents import DeliveryError, JobCancelledError, JobConflictError, JobNotFoundError, ZmqAgentRuntime
from zmqagents.agentchat import RemoteAgent
from zmqagents.errors import RuntimeNotStartedError

logger = logging.getLogger(__name__)
runtime = ZmqAgentRuntime(discovery_timeout_s=60)  # requests wait for workers that are still starting


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with runtime:
        yield


app = FastAPI(lifespan=lifespan)
Id = Annotated[str, fastapi.Path(pattern=r"^[\w-]{1,64}$")]


async def remote_agent(name: Literal["support", "researcher"], conversation: Id) -> RemoteAgent:
    """A real application checks here that the conversation belongs to the user."""
    return RemoteAgent(runtime, name, conversation=conversation)


Agent = Annotated[RemoteAgent, Depends(remote_agent)]


@app.get("/")
async def page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("index.html"))


@app.get("/api/{name}/{conversation}")
async def history(agent: Agent) -> list[dict[str, str]]:
    """The finished turns."""
    state = await agent.save_state()
    messages = state.get("llm_context", state)["messages"]
    return [{"source": one["source"], "text": one["content"]} for one in messages if isinstance(one["content"], str)]


@app.put("/api/{name}/{conversation}/{turn}", status_code=202)
async def send(agent: Agent, turn: Id, text: Annotated[str, Body(embed=True, min_length=1, max_length=4_000)]) -> None:
    """The browser chooses the turn's id, so a double send runs once."""
    await agent.submit(text, turn_id=turn, retry=RETRY)


@app.delete("/api/{name}/{conversation}/{turn}")
async def stop(agent: Agent, turn: Id) -> bool:
    return await agent.job(turn).cancel()


@app.get("/api/{name}/{conversation}/{turn}", response_class=EventSourceResponse)
async def follow(
    agent: Agent, turn: Id, last_event_id: Annotated[int, Header(ge=0)] = 0
) -> AsyncIterable[ServerSentEvent]:
    """The answer as it is written. A browser that reconnects sends the id of the last event that it got."""
    job = agent.job(turn)
    try:
        async for part in job.parts(after=last_event_id):
            if part.restarted:
                yield ServerSentEvent(event="restart", data="")
            if isinstance(part.message, ModelClientStreamingChunkEvent):
                yield ServerSentEvent(event="text", data=part.message.content, id=str(part.number))
            elif isinstance(part.message, ToolCallRequestEvent):
                yield ServerSentEvent(event="tool", data=part.message.content[0].name, id=str(part.number))
        yield ServerSentEvent(event="done", data=(await job.result()).chat_message.to_text())
    except JobCancelledError:
        yield ServerSentEvent(event="failed", data="Stopped.")
    except RuntimeNotStartedError:
        return  # this server is shutting down, and the browser reconnects to the next one
    except Exception:
        logger.exception("turn %s failed", turn)
        yield ServerSentEvent(event="failed", data="Sorry, that didn't work.")


@app.exception_handler(JobNotFoundError)
@app.exception_handler(JobConflictError)
@app.exception_handler(DeliveryError)
@app.exception_handler(UndeliverableException)
async def error_response(_: Request, error: Exception) -> JSONResponse:
    status = 404 if isinstance(error, JobNotFoundError) else 409 if isinstance(error, JobConflictError) else 503
    return JSONResponse({"detail": type(error).__name__}, status)
