"""zmqagents: many conversations that wait for a model, and many open streams."""

from __future__ import annotations

import asyncio
import gc
import random
import time
import tracemalloc
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from autogen_core import AgentId, MessageContext, RoutedAgent, message_handler

from benchmarks.load import payload
from benchmarks.serving import Command
from benchmarks.wire import Json
from zmqagents import send_part

from .agents import Answer
from .base import Adapter, Address
from .zmqagents_runtime import MEET_TIMEOUT_S, ZmqCaller, ZmqServer

TOKEN = Answer(payload(8))


@dataclass
class Turn:
    """A turn that takes the model that long."""

    model_s: float


@dataclass
class Span:
    """When the model started and ended, by the monotonic clock."""

    begun_s: float
    ended_s: float


@dataclass
class Tokens:
    """Asks for an endless stream."""

    every_s: float


class Conversation(RoutedAgent):
    """A persisted history, and a model that only takes time."""

    def __init__(self) -> None:
        super().__init__("Chats")
        self._history: list[str] = []

    @message_handler
    async def on_turn(self, message: Turn, ctx: MessageContext) -> Span:
        """Wait for the model."""
        begun_s = time.monotonic()
        await asyncio.sleep(message.model_s)
        self._history.append(payload(1_000))
        return Span(begun_s, time.monotonic())

    @message_handler
    async def on_tokens(self, message: Tokens, ctx: MessageContext) -> None:
        """Stream until the reader leaves."""
        while True:
            await send_part(TOKEN)
            await asyncio.sleep(random.uniform(0, 2 * message.every_s))

    async def save_state(self) -> Mapping[str, Any]:
        """See Agent."""
        return {"history": self._history}

    async def load_state(self, state: Mapping[str, Any]) -> None:
        """See Agent."""
        self._history = state["history"]


async def _trace_memory() -> None:
    gc.collect()
    tracemalloc.start()


async def _traced_bytes() -> int:
    """Python's allocations: the resident size grows in steps that are too coarse for 100 streams."""
    gc.collect()
    size_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return size_bytes


MEMORY_COMMANDS: dict[str, Command] = {"trace_memory": _trace_memory, "traced_bytes": _traced_bytes}


class ChatServer(ZmqServer):
    """Hosts conversations."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | MEMORY_COMMANDS

    async def start(self, address: Address) -> Address:
        """See Side."""
        await super().start(address)
        await Conversation.register(self._runtime, "chat", Conversation)
        return address


class ChatCaller(ZmqCaller):
    """Acts as the web server."""

    _parts = 0

    def commands(self) -> dict[str, Command]:
        """See Side."""
        own: dict[str, Command] = {
            "take_turns": self.take_turns,
            "open_streams": self.open_streams,
            "parts_read": self.parts_read,
            "close_streams": self.close_streams,
        }
        return super().commands() | MEMORY_COMMANDS | own

    async def take_turns(self, count: int, mean_s: float, hosts: int) -> Json:
        """One turn in each of ``count`` conversations, all sent at once."""
        await self._runtime.wait_for_agents("chat", hosts, MEET_TIMEOUT_S)
        turns = {AgentId("chat", str(key)): Turn(mean_s * random.uniform(0.5, 1.5)) for key in range(count)}
        begun_s = time.monotonic()
        spans = await asyncio.gather(*(self._runtime.send_message(turn, agent) for agent, turn in turns.items()))
        return {"seconds": time.monotonic() - begun_s, "spans": [(span.begun_s, span.ended_s) for span in spans]}

    async def open_streams(self, count: int, every_s: float) -> None:
        """Returns once each has delivered a part."""
        opened = [asyncio.Event() for _ in range(count)]
        self._readers = [asyncio.create_task(self._read(key, every_s, one)) for key, one in enumerate(opened)]
        await asyncio.wait_for(asyncio.gather(*(one.wait() for one in opened)), MEET_TIMEOUT_S)

    async def parts_read(self) -> int:
        """Parts received by all streams so far."""
        return self._parts

    async def close_streams(self) -> None:
        """Close all streams. Raises the error of any that has failed."""
        for reader in self._readers:
            if not reader.cancel():
                reader.result()
        await asyncio.wait(self._readers)

    async def _read(self, key: int, every_s: float, opened: asyncio.Event) -> None:
        async with self._runtime.stream(Tokens(every_s), AgentId("chat", str(key))) as parts:
            async for _ in parts:
                self._parts += 1
                opened.set()


ADAPTER = Adapter(ChatCaller, ChatServer)
