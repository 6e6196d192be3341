"""The web server. It holds no state, so it can restart at any time: uvicorn examples.chat_backend.web:app"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI

from examples.chat_backend.settings import RETRY
from zmqagents import ZmqAgentRuntime
from zmqagents.http import TokenFile, chat_page, create_app

runtime = ZmqAgentRuntime(discovery_timeout_s=60)  # requests wait for workers that are still starting


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with runtime:
        yield


app = FastAPI(lifespan=lifespan)
users = TokenFile(os.environ["CHAT_TOKEN_FILE"]) if os.environ.get("CHAT_TOKEN_FILE") else None
no_login = users is None and os.environ.get("CHAT_NO_LOGIN") == "1"
names = ["support", "researcher"]
api = create_app(
    runtime, conversations=names, authenticate=users, no_login=no_login, retry=RETRY, max_body_bytes=16 << 10
)
app.mount("/api", api)
app.mount("/", chat_page(api="/api", conversations=names, title="Tea shop"))
