"""zmqagents: an echo of large binary data. The option ``field`` is "bytes" or "array"."""

from __future__ import annotations

import resource
import sys
from dataclasses import dataclass
from typing import Any

import numpy as np
from autogen_core import AgentId, MessageContext, RoutedAgent, message_handler

from benchmarks.load import payload
from benchmarks.serving import Command

from .base import Adapter, Address
from .zmqagents_runtime import ZmqCaller, ZmqServer

MIRROR = AgentId("mirror", "default")
SINK = AgentId(MIRROR.type, "sink")
_RSS_UNIT_BYTES = 1 if sys.platform == "darwin" else 1024


@dataclass
class Blob:
    """Bytes."""

    content: bytes


@dataclass
class Pixels:
    """An array."""

    content: np.ndarray  # type: ignore[type-arg,unused-ignore]


class Mirror(RoutedAgent):
    """Responds with the request, unless it is the sink."""

    def __init__(self) -> None:
        super().__init__("Echoes")

    @message_handler
    async def on_content(self, message: Blob | Pixels, ctx: MessageContext) -> Blob | Pixels:
        """Answer one call."""
        return Blob(b"") if self.id == SINK else message


class PayloadServer(ZmqServer):
    """Hosts the mirror."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"peak_bytes": self.peak_bytes}

    async def start(self, address: Address) -> Address:
        """See Side."""
        address = await super().start(address)
        await Mirror.register(self._runtime, MIRROR.type, Mirror)
        return address

    async def peak_bytes(self) -> int:
        """The most memory that this process has used so far."""
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * _RSS_UNIT_BYTES


class PayloadCaller(ZmqCaller):
    """Calls the mirror."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"send_one_way": self.send_one_way}

    def prepare(self, text: str) -> Any:
        """See Caller."""
        return Blob(text.encode()) if self.options["field"] == "bytes" else Pixels(np.frombuffer(text.encode(), "u1"))

    async def call(self, prepared: Any) -> Any:
        """See Caller."""
        return await self._runtime.send_message(prepared, MIRROR)

    def text_of(self, answer: Any) -> str:
        """See Caller."""
        return bytes(answer.content).decode()

    async def send_one_way(self, size: int) -> None:
        """Make one call whose response is empty."""
        await self._runtime.send_message(self.prepare(payload(size)), SINK)


ADAPTER = Adapter(PayloadCaller, PayloadServer)
