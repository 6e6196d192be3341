"""zmqagents with a state store on the local disk: the cost of committing each call before responding."""

from __future__ import annotations

import tempfile
from collections.abc import Mapping
from itertools import cycle
from typing import Any

from autogen_core import AgentId, MessageContext, RoutedAgent, message_handler

from .agents import ECHO, Answer, Ask
from .base import Adapter, Address
from .zmqagents_runtime import MEET_TIMEOUT_S, ZmqCaller, ZmqServer, make_runtime

AGENTS = 64


class Counting(RoutedAgent):
    """Echoes, and counts: each call changes its state."""

    def __init__(self) -> None:
        super().__init__("Counts")
        self._count = 0

    @message_handler
    async def on_ask(self, message: Ask, ctx: MessageContext) -> Answer:
        """Answer one call."""
        self._count += 1
        return Answer(message.text)

    async def save_state(self) -> Mapping[str, Any]:
        """A small state."""
        return {"count": self._count}

    async def load_state(self, state: Mapping[str, Any]) -> None:
        """Restore the state."""
        self._count = state["count"]


class KeepingServer(ZmqServer):
    """Hosts the counting agents, with their states in SQLite."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._folder = tempfile.TemporaryDirectory(prefix="zmqagents-bench-", ignore_cleanup_errors=True)
        self._runtime = make_runtime({"settings": {"state": f"sqlite://{self._folder.name}/states.db"}}, address)
        await Counting.register(self._runtime, "kept", Counting)
        await self._runtime.start()
        return address

    async def stop(self) -> None:
        """See Side."""
        await super().stop()
        self._folder.cleanup()


class KeepingCaller(ZmqCaller):
    """Calls AGENTS agents in turn; option ``type``: which."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        await super().start(address)
        agent_type = self.options.get("type", ECHO.type)
        self._targets = cycle([AgentId(agent_type, str(number)) for number in range(AGENTS)])
        await self._runtime.wait_for_agents("kept", 1, MEET_TIMEOUT_S)
        return address

    async def call(self, prepared: Ask) -> Answer:
        """See Caller."""
        answer: Answer = await self._runtime.send_message(prepared, next(self._targets))
        return answer


ADAPTER = Adapter(KeepingCaller, KeepingServer)
