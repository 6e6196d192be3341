"""Keeps an agent's durable messages in order between its home and its host, also while either changes.

Messages that were sent to a stopping or lost host come back one by one, and may have to be read from the store again,
whereas a new one could go to the next host at once. So the home sends a message only to the host that has all earlier
ones. While a returned message is on its way back, the home still takes it to be there, so that host refuses later ones.

A *serial* agent has ``per_agent=1``. Its message leaves its place only once the store says that it has ended or is due
later. If it is still pending when an attempt here ends, another process may be running it, as after a freeze or a
split. Starting the next one would activate the agent, and so void that process's commit.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from operator import attrgetter

from msgspec import Struct, field

from zmqagents.protocol.wire.ids import AgentKey, NodeId
from zmqagents.runtime.durable.core.message import DurableMessage, Rank

RETURN_S = 2.0  # for a previous host to return a message; after a partition, its own instance may be running it
RESEND_S = 5.0  # for the home to send a returned message again; it may have been cancelled, or have gone elsewhere


class _Entry(Struct):
    agent: AgentKey
    rank: Rank
    host: NodeId | None = None
    """The process that has the message; None until it is dispatched."""
    dispatched: asyncio.Event = field(default_factory=asyncio.Event)
    overdue_s: float = math.inf
    """When later messages stop waiting for its host to return it, unless they have to wait for its end."""


class DispatchOrder:
    """The messages that are on their way to an agent, or at another process. Keyless agents have no order."""

    def __init__(self, own: NodeId, is_keyless: Callable[[AgentKey], bool]) -> None:
        self._own = own
        self._is_keyless = is_keyless
        self._entries: dict[str, _Entry] = {}
        self._by_agent: dict[AgentKey, dict[str, _Entry]] = {}

    def hold(self, message: DurableMessage) -> None:
        """Hold the agent's later messages until this one is admitted or removed."""
        key = message.key
        agent = message.agent
        self.remove(key)
        if not self._is_keyless(agent):
            entry = self._entries[key] = _Entry(agent, message.rank)
            self._by_agent.setdefault(agent, {})[key] = entry

    def remove(self, key: str) -> None:
        """The message no longer holds any others."""
        if (entry := self._entries.pop(key, None)) is not None:
            entry.dispatched.set()
            del self._by_agent[entry.agent][key]
            if not self._by_agent[entry.agent]:
                del self._by_agent[entry.agent]

    def has_held(self, agent: AgentKey) -> bool:
        """Whether any of the agent's messages is on its way, or at another process."""
        return agent in self._by_agent

    async def wait(self, message: DurableMessage) -> None:
        """Wait until the agent's earlier messages are dispatched."""
        self.hold(message)
        entry = self._entries.get(message.key)
        while entry is not None and (held := [one for one in self._earlier(entry) if one.host is None]):
            await max(held, key=attrgetter("rank")).dispatched.wait()

    def admit(self, message: DurableMessage, host: NodeId, *, is_serial: bool = False) -> bool:
        """Whether the message may go to this host now. If so, it counts as dispatched.

        An earlier message at another host has to come back first. That host may be running it, which only a message
        that ``is_serial`` waits out.
        """
        entry = self._entries.get(message.key) if self._entries else None
        if entry is None:
            return True
        now_s = asyncio.get_running_loop().time()
        elsewhere = [one for one in self._earlier(entry) if one.host != host and (is_serial or now_s < one.overdue_s)]
        for one in elsewhere:
            if one.host is not None:
                one.overdue_s = min(one.overdue_s, now_s + RETURN_S)
        if elsewhere:
            return False
        entry.host = host
        entry.dispatched.set()
        if host == self._own:  # the executor keeps the order from here on
            self.remove(message.key)
        return True

    def _earlier(self, entry: _Entry) -> list[_Entry]:
        return [one for one in self._by_agent.get(entry.agent, {}).values() if one.rank < entry.rank]


class ReturnedMessages:
    """The messages that this host has given back to their home without finishing them."""

    def __init__(self) -> None:
        self._ranks: dict[AgentKey, dict[str, Rank]] = {}
        self._timers: dict[AgentKey, asyncio.TimerHandle] = {}

    def add(self, message: DurableMessage) -> None:
        """Refuse the agent's later messages until this one has come again."""
        agent = message.agent
        self._ranks.setdefault(agent, {})[message.key] = message.rank
        if agent in self._timers:
            self._timers[agent].cancel()
        self._timers[agent] = asyncio.get_running_loop().call_later(RESEND_S, self._forget, agent)

    def admit(self, message: DurableMessage) -> bool:
        """Whether it overtakes none of them. If it does, it counts as returned too."""
        ranks = self._ranks.get(message.agent)
        if ranks is None:
            return True
        ranks.pop(message.key, None)
        if not ranks:
            self._forget(message.agent)
        elif min(ranks.values()) < message.rank:
            ranks[message.key] = message.rank
            return False
        return True

    def _forget(self, agent: AgentKey) -> None:
        del self._ranks[agent]
        self._timers.pop(agent).cancel()
