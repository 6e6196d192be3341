"""zmqagents: a streamed response."""

from __future__ import annotations

import asyncio
import time

from autogen_core import AgentId, MessageContext, RoutedAgent, message_handler

from benchmarks.load import payload, quantile
from benchmarks.serving import Command
from benchmarks.wire import Json
from zmqagents import send_part

from .agents import Answer, Ask
from .base import Adapter, Address
from .zmqagents_runtime import ZmqCaller, ZmqServer

HURRIED = AgentId("teller", "hurried")
CALM = AgentId("teller", "calm")
_EVERY_S = 0.0005  # longer than a part's latency, so only one is in flight, as with sequential calls


class Teller(RoutedAgent):
    """Streams until the reader leaves: as fast as it can, or occasional parts that carry their send time."""

    def __init__(self) -> None:
        super().__init__("Tells")

    @message_handler
    async def on_ask(self, message: Ask, ctx: MessageContext) -> Answer:
        """Answer one call."""
        while self.id == HURRIED:
            await send_part(Answer(message.text))
        while True:
            await asyncio.sleep(_EVERY_S)
            await send_part(Answer(str(time.monotonic_ns())))


class StreamServer(ZmqServer):
    """Hosts the streaming agent."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        address = await super().start(address)
        await Teller.register(self._runtime, HURRIED.type, Teller)
        return address


class StreamCaller(ZmqCaller):
    """Reads parts."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"read_parts": self.read_parts, "delay_of_parts": self.delay_of_parts}

    async def read_parts(self, size: int, seconds: float) -> Json:
        """How many parts of ``size`` characters arrive in that many seconds."""
        count = 0
        async with self._runtime.stream(Ask(payload(size)), HURRIED) as parts:
            await anext(parts)
            begun_s = time.monotonic()
            async for _ in parts:
                count += 1
                if time.monotonic() >= begun_s + seconds:
                    break
            return {"parts": count, "seconds": time.monotonic() - begun_s}

    async def delay_of_parts(self, seconds: float) -> Json:
        """Median time from ``send_part`` to the reader, in microseconds."""
        took_ns: list[int] = []
        async with self._runtime.stream(Ask(""), CALM) as parts:
            until_s = time.monotonic() + seconds
            async for part in parts:
                took_ns.append(time.monotonic_ns() - int(part.text))
                if time.monotonic() >= until_s:
                    break
        return {"p50_us": quantile(sorted(took_ns), 0.5) / 1e3}


ADAPTER = Adapter(StreamCaller, StreamServer)
