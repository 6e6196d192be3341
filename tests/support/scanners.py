"""Messages with large bytes and arrays, and an agent that handles them."""

import asyncio
import hashlib
import random
from dataclasses import dataclass

import numpy as np
from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, TypeSubscription, event, rpc
from pydantic import BaseModel, ConfigDict

from zmqagents import send_part

SIZES = (40_000, 300_000, 1_100_000, 3_500_000)
"""One part; several; fragmented only because of its Base64; in the window of the largest calls for the same reason."""


@dataclass
class Blob:
    content: bytes


class Scan(BaseModel):
    model_config = ConfigDict(arbitrary_types_allowed=True)

    content: np.ndarray


def messages():
    """A message of each class and size."""
    contents = [random.Random(size).randbytes(size) for size in SIZES]
    return [*map(Blob, contents), *(Scan(content=np.frombuffer(content, "<u2").copy()) for content in contents)]


def digest(message):
    return f"{type(message.content).__name__} {hashlib.sha256(message.content).hexdigest()}"


class Scanner(RoutedAgent):
    """Sends a call's message back as a part and as the response, and lists the digests of its events."""

    def __init__(self):
        super().__init__("Scans")
        self._seen = []
        self._has_news = asyncio.Event()

    @rpc
    async def on_call(self, message: Blob | Scan, ctx: MessageContext) -> Blob | Scan:
        await send_part(message)
        return message

    @event
    async def on_event(self, message: Blob | Scan, ctx: MessageContext) -> None:
        self._seen.append(digest(message))
        self._has_news.set()

    @rpc
    async def on_count(self, message: int, ctx: MessageContext) -> list:
        while len(self._seen) < message:
            self._has_news.clear()
            await self._has_news.wait()
        return self._seen


async def host_scanner(runtime, name):
    await Scanner.register(runtime, name, Scanner)
    await runtime.add_subscription(TypeSubscription(name, name))


async def exchange(runtime, name):
    """Return the digests of what the scanner sent as parts, responded, and got as events."""
    await runtime.wait_for_agents(name, 1)
    scanner = AgentId(name, "default")
    parts, responses = [], []
    for message in messages():
        async with runtime.stream(message, scanner) as stream:
            parts += [digest(part) async for part in stream]
            responses.append(digest(await stream.answer()))
        await runtime.publish_message(message, TopicId(name, "default"))
        if isinstance(message, Scan):
            message.content[:] = 0  # the event is still on its way
    return [parts, responses, await runtime.send_message(len(responses), scanner)]
