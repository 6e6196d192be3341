"""Two processes: one with many agents that leaves, and one that takes them over."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from typing import Any

from autogen_core import AgentId, MessageContext, RoutedAgent, message_handler

from benchmarks.serving import Command
from benchmarks.wire import Json

from .agents import Ask
from .base import Adapter, Address, Server, Side
from .zmqagents_runtime import MEET_TIMEOUT_S, make_runtime

KEEPER = "keeper"
_BATCH = 500
_LOOK_EVERY_S = 0.005
_MADE_WITHIN_S = 1.0


class Keeper(RoutedAgent):
    """An agent whose state is one text."""

    loaded = 0
    """How many have arrived with their state."""

    def __init__(self) -> None:
        super().__init__("Keeps")
        self._text = ""

    @message_handler
    async def on_ask(self, message: Ask, ctx: MessageContext) -> None:
        """Store the text."""
        self._text = message.text

    async def save_state(self) -> Mapping[str, Any]:
        """See Agent."""
        return {"text": self._text}

    async def load_state(self, state: Mapping[str, Any]) -> None:
        """See Agent."""
        self._text = state["text"]
        Keeper.loaded += bool(self._text)


class Pauses:
    """The longest time for which the event loop was blocked."""

    def __init__(self) -> None:
        self.longest_s = 0.0
        self._task = asyncio.create_task(self._look())

    async def _look(self) -> None:
        while True:
            begun_s = time.monotonic()
            await asyncio.sleep(_LOOK_EVERY_S)
            self.longest_s = max(self.longest_s, time.monotonic() - begun_s - _LOOK_EVERY_S)

    def end(self) -> float:
        """Stop measuring; return the longest pause in milliseconds."""
        self._task.cancel()
        return self.longest_s * 1_000


class Leaver(Server):
    """The process that has the agents, and leaves."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"hold": self.hold, "leave": self.leave}

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._runtime = make_runtime(self.options, address)
        await Keeper.register(self._runtime, KEEPER, Keeper)
        await self._runtime.start()
        return address

    async def stop(self) -> None:
        """See Side."""
        await self._runtime.close()

    async def hold(self, count: int, size: int) -> None:
        """Create that many agents, each with a state of that size."""
        text = Ask("x" * size)
        for first in range(0, count, _BATCH):
            keys = range(first, min(first + _BATCH, count))
            await asyncio.gather(*(self._runtime.send_message(text, AgentId(KEEPER, str(key))) for key in keys))

    async def leave(self) -> Json:
        """Leave once another process hosts the type; return how long that took."""
        await self._runtime.wait_for_agents(KEEPER, 2, MEET_TIMEOUT_S)
        pauses, begun_s = Pauses(), time.monotonic()
        await self._runtime.stop()
        return {"seconds": time.monotonic() - begun_s, "pause_ms": pauses.end()}


class Heir(Side):
    """The process that the agents migrate to."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"host": self.host, "arrived": self.arrived}

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._runtime = make_runtime(self.options, address)
        await self._runtime.start()
        return address

    async def stop(self) -> None:
        """See Side."""
        await self._runtime.close()

    async def host(self) -> None:
        """Start hosting the type."""
        await Keeper.register(self._runtime, KEEPER, Keeper)
        self._pauses = Pauses()

    async def arrived(self, count: int) -> Json:
        """How many agents have arrived with their state, once all are activated or progress has stalled."""
        pause_ms, made = self._pauses.end(), -1
        while made < Keeper.loaded < count:
            made = Keeper.loaded
            await asyncio.sleep(_MADE_WITHIN_S)
        return {"agents": Keeper.loaded, "pause_ms": pause_ms}


ADAPTER = Adapter(Heir, Leaver)
