"""The web server. It holds no state, so it can restart at any time: uvicorn examples.chat_backend.web:app"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from fastapi import FastAPI
from fastapi.responses import FileResponse

from examples.chat_backend.settings import RETRY
from zmqagents import ZmqAgentRuntime
from zmqagents.http import create_app

runtime = ZmqAgentRuntime(discovery_timeout_s=60)  # requests wait for workers that are still starting


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with runtime:
        yield


app = FastAPI(lifespan=lifespan)
# A real application passes authenticate= here, which gives each user conversations of their own.
app.mount("/api", create_app(runtime, conversations=["support", "researcher"], retry=RETRY, max_body_bytes=16 << 10))


@app.get("/")
async def page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("index.html"))
