"""zmqagents: turns of an AgentChat agent that another process hosts."""

from __future__ import annotations

from itertools import cycle
from typing import Any

from benchmarks.measures import TURNS_AT_ONCE
from zmqagents.agentchat import RemoteAgent, host

from .base import Adapter, Address
from .turns import NAME, Repeater, ask
from .zmqagents_runtime import MEET_TIMEOUT_S, ZmqCaller, ZmqServer


class TurnServer(ZmqServer):
    """Hosts the agent."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        address = await super().start(address)
        await host(self._runtime, Repeater)
        return address


class TurnCaller(ZmqCaller):
    """Calls the agent as a team calls a participant."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        address = await super().start(address)
        await self._runtime.wait_for_agents(NAME, 1, MEET_TIMEOUT_S)
        self._conversations = cycle([RemoteAgent(self._runtime, NAME) for _ in range(TURNS_AT_ONCE)])
        return address

    def prepare(self, text: str) -> Any:
        """See Caller."""
        return text

    async def call(self, prepared: Any) -> Any:
        """See Caller."""
        return await ask(next(self._conversations), prepared)

    def text_of(self, answer: Any) -> str:
        """See Caller."""
        return str(answer)


ADAPTER = Adapter(TurnCaller, TurnServer)
