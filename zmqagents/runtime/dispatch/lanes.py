"""Keeps the messages of one agent in order across a step that some of them have to await."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager

from zmqagents.protocol.wire.ids import AgentKey


class Lanes:
    """A first-in, first-out queue for each agent. Unlike under a lock, the steps themselves may overlap."""

    def __init__(self) -> None:
        self.busy: dict[AgentKey, OrderedDict[asyncio.Event, None]] = {}
        """The agents that have a message in their lane."""

    @contextmanager
    def enter(self, key: AgentKey) -> Iterator[asyncio.Event]:
        """Join the agent's lane. The event is set once all earlier messages have left it."""
        lane, is_first = self.busy.setdefault(key, OrderedDict()), asyncio.Event()
        lane[is_first] = None
        next(iter(lane)).set()
        try:
            yield is_first
        finally:
            del lane[is_first]
            if lane:
                next(iter(lane)).set()
            else:
                del self.busy[key]

    async def follow(self, key: AgentKey) -> None:
        """Wait for the messages that are in the agent's lane now."""
        with self.enter(key) as is_first:
            await is_first.wait()
