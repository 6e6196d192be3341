"""The streaming chat example, whose model holds each answer after its first part, until a file ``go`` exists."""

import asyncio
from pathlib import Path

from examples.streaming_chat import model, per_user


async def complete(history):
    async for part in model.complete(history):
        yield part
        while not Path("go").exists():  # noqa: ASYNC110, ASYNC240 - another process creates it
            await asyncio.sleep(0.05)


async def setup(runtime):
    per_user.complete = complete
    await per_user.setup(runtime)
