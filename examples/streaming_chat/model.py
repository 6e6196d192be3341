"""The model of both chat servers: the one that OPENAI_MODEL names, or else a scripted one."""

import asyncio
import os
from collections.abc import AsyncIterator
from typing import Any


async def complete(history: list[Any]) -> AsyncIterator[str]:
    """Yield the parts of the answer to a chat in OpenAI's format."""
    if name := os.environ.get("OPENAI_MODEL"):
        from openai import AsyncOpenAI

        async with AsyncOpenAI() as client:
            async for chunk in await client.chat.completions.create(model=name, messages=history, stream=True):
                if chunk.choices and chunk.choices[0].delta.content:
                    yield chunk.choices[0].delta.content
        return
    questions = [message["content"] for message in history if message["role"] == "user"]
    yield "So"
    for word in f"far you have asked: {' '.join(questions)}".split():
        await asyncio.sleep(0.1)
        yield f" {word}"
