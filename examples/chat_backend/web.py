"""The web server. It holds no state, so it can restart at any time: uvicorn examples.chat_backend.web:app"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from fastapi import FastAPI
from fastapi.responses import FileResponse

from examples.chat_backend.settings import RETRY
from zmqagents import ZmqAgentRuntime
from zmqagents.http import TokenFile, create_app

runtime = ZmqAgentRuntime(discovery_timeout_s=60)  # requests wait for workers that are still starting


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with runtime:
        yield


app = FastAPI(lifespan=lifespan)
users = TokenFile(os.environ["CHAT_TOKEN_FILE"]) if os.environ.get("CHAT_TOKEN_FILE") else None
names = ["support", "researcher"]
app.mount("/api", create_app(runtime, conversations=names, authenticate=users, retry=RETRY, max_body_bytes=16 << 10))


@app.get("/")
async def page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("index.html"))
