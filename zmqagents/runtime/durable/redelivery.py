"""Keeps an agent's durable messages in order when the process that had some of them is lost.

Those have to be read from the store again, whereas later ones may be ready to go to the next host at once.
"""

from __future__ import annotations

import asyncio
from typing import NamedTuple

from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.runtime.durable.message import DurableMessage


class _Entry(NamedTuple):
    rank: tuple[int, int]
    removed: asyncio.Event


class RedeliveryOrder:
    """The messages that await redelivery, and those held behind them. Each stays only until it is dispatched."""

    def __init__(self) -> None:
        self._entries: dict[AgentKey, dict[str, _Entry]] = {}
        self._agents: dict[str, AgentKey] = {}

    def add(self, message: DurableMessage) -> None:
        """Hold the agent's later messages until this one is dispatched or removed."""
        self.remove(message.key)  # it may have been replaced, with another rank
        self._agents[message.key] = message.agent
        self._entries.setdefault(message.agent, {})[message.key] = _Entry(_rank(message), asyncio.Event())

    def remove(self, key: str) -> None:
        """The message no longer holds any others."""
        if (agent := self._agents.pop(key, None)) is not None:
            self._entries[agent].pop(key).removed.set()
            if not self._entries[agent]:
                del self._entries[agent]

    async def wait(self, message: DurableMessage) -> None:
        """Wait until no earlier message of the agent is left."""
        if message.agent in self._entries:
            self.add(message)
            while (previous := self._previous(message)) is not None:
                await previous.removed.wait()

    def admit(self, message: DurableMessage) -> bool:
        """Whether the message may be dispatched now. If not, it keeps its place for another try."""
        if message.agent not in self._entries:
            return True
        self.remove(message.key)
        if self._previous(message) is None:
            return True
        self.add(message)
        return False

    def _previous(self, message: DurableMessage) -> _Entry | None:
        rank = _rank(message)
        earlier = (entry for entry in self._entries.get(message.agent, {}).values() if entry.rank < rank)
        return max(earlier, key=lambda entry: entry.rank, default=None)


def _rank(message: DurableMessage) -> tuple[int, int]:
    return message.due_ms, message.created_us
