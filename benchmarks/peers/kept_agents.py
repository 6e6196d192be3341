"""zmqagents with a state store on the local disk: the cost of committing each call before responding."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Mapping
from itertools import cycle
from typing import Any

from autogen_core import AgentId, MessageContext, RoutedAgent, message_handler

from benchmarks.serving import Command
from zmqagents import persistent

from .agents import ECHO, Answer, Ask, Echo
from .base import Adapter, Address
from .zmqagents_runtime import MEET_TIMEOUT_S, ZmqCaller, ZmqServer, make_runtime

AGENTS = 64
_BATCH = 500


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


@persistent(False)
class Forgetful(Counting):
    """The same agent without persistence."""


class KeepingServer(ZmqServer):
    """Hosts both kinds, and agents without a state; option ``store``: whether there is a store at all."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"activate": self.activate}

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._folder = tempfile.TemporaryDirectory(prefix="zmqagents-bench-", ignore_cleanup_errors=True)
        settings: dict[str, Any] = dict(self.options.get("settings", {}))
        if self.options["store"]:
            settings["state"] = f"sqlite://{self._folder.name}/states.db"
        self._runtime = make_runtime({**self.options, "settings": settings}, address)
        await Echo.register(self._runtime, ECHO.type, Echo)
        await Counting.register(self._runtime, "kept", Counting)
        await Forgetful.register(self._runtime, "forgetful", Forgetful)
        await self._runtime.start()
        return address

    async def stop(self) -> None:
        """See Side."""
        agents = self._runtime._registry.catalog  # noqa: SLF001
        for key in list(agents.instances):  # saving 100,000 states once more could outlast the time to leave
            agents.remove(key)
        await super().stop()
        self._folder.cleanup()

    async def activate(self, first: int, count: int) -> None:
        """Call that many new agents."""
        for begin in range(first, first + count, _BATCH):
            targets = (AgentId("kept", str(number)) for number in range(begin, min(begin + _BATCH, first + count)))
            await asyncio.gather(*(self._runtime.send_message(Ask(""), target) for target in targets))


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
