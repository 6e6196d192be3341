"""Keeps an agent's durable messages in order on their way from the scheduler to the agent's host.

The order holds even if the scheduler or the agent moves to another process.

When a host stops or is lost, its messages return to the scheduler one by one. A new message could overtake them by
going straight to the next host. Two rules prevent that. The scheduler sends a message only to the host that has all the
agent's earlier messages (``DispatchOrder``). A host that has handed a message back refuses the agent's later messages,
which may already be in flight (``ReturnedMessages``).

If an agent handles one message at a time (``per_agent=1``), its next message also waits until the store shows the
previous one as finished or postponed. Until then, another process may be running the previous message, as after a
network split. Activating the agent a second time would make that process's commit fail.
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
    """The process that the message was sent to; None until it is dispatched."""
    dispatched: asyncio.Event = field(default_factory=asyncio.Event)
    overdue_s: float = math.inf
    """The event-loop time at which this message stops blocking the agent's later messages.

    The deadline is set when the agent has moved while this message is still at the previous host. The deadline doesn't
    apply to agents that handle one message at a time.
    """


class DispatchOrder:
    """Makes a scheduler send each agent's messages in order.

    Keyless agents are exempt, because any host of their type may take their messages.
    """

    def __init__(self, own: NodeId, is_keyless: Callable[[AgentKey], bool]) -> None:
        self._own = own
        self._is_keyless = is_keyless
        self._entries: dict[str, _Entry] = {}
        self._by_agent: dict[AgentKey, dict[str, _Entry]] = {}

    def hold(self, message: DurableMessage) -> None:
        """Register ``message`` as waiting to be sent.

        The same agent's later messages must wait until ``message`` is sent or removed.
        """
        key = message.key
        agent = message.agent
        self.remove(key)
        if not self._is_keyless(agent):
            entry = self._entries[key] = _Entry(agent, message.rank)
            self._by_agent.setdefault(agent, {})[key] = entry

    def remove(self, key: str) -> None:
        """Stop tracking a message, and wake the later messages that were waiting for it."""
        if (entry := self._entries.pop(key, None)) is not None:
            entry.dispatched.set()
            del self._by_agent[entry.agent][key]
            if not self._by_agent[entry.agent]:
                del self._by_agent[entry.agent]

    def has_held(self, agent: AgentKey) -> bool:
        """Return True if any message of ``agent`` is still tracked for ordering.

        A tracked message is either unsent or has been sent to another process.
        """
        return agent in self._by_agent

    async def wait(self, message: DurableMessage) -> None:
        """Wait until the agent's earlier messages are dispatched."""
        self.hold(message)
        entry = self._entries.get(message.key)
        while entry is not None and (held := [one for one in self._earlier(entry) if one.host is None]):
            await max(held, key=attrgetter("rank")).dispatched.wait()

    def admit(self, message: DurableMessage, host: NodeId, *, is_serial: bool = False) -> bool:
        """Mark the message as sent to ``host`` and return True, unless the message must wait.

        Returns False while an earlier message of the same agent is unsent, or is at a different host.

        The wait for a different host ends after ``RETURN_S`` seconds. With ``is_serial`` (the agent handles one message
        at a time), that wait has no time limit.
        """
        entry = self._entries.get(message.key) if self._entries else None
        if entry is None:
            return True
        now_s = asyncio.get_running_loop().time()
        elsewhere = [one for one in self._earlier(entry) if one.host != host and (is_serial or now_s < one.overdue_s)]
        # The agent has moved. After a partition, its previous host may never hand these back, so limit the wait.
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
    """Tracks the unfinished messages that this host has handed back to their schedulers.

    The host uses this to stop an agent's later messages from running first.
    """

    def __init__(self) -> None:
        self._ranks: dict[AgentKey, dict[str, Rank]] = {}
        self._timers: dict[AgentKey, asyncio.TimerHandle] = {}

    def add(self, message: DurableMessage) -> None:
        """Note in memory that this host has handed ``message`` back to the scheduler.

        ``admit`` then refuses the same agent's later messages. The refusal ends when ``message`` arrives again, or
        after ``RESEND_S`` seconds.
        """
        agent = message.agent
        self._ranks.setdefault(agent, {})[message.key] = message.rank
        if agent in self._timers:
            self._timers[agent].cancel()
        self._timers[agent] = asyncio.get_running_loop().call_later(RESEND_S, self._forget, agent)

    def admit(self, message: DurableMessage) -> bool:
        """Return True if ``message`` may run now without overtaking an earlier message of the same agent.

        Returns False if this host has handed back an earlier message, and the scheduler has yet to resend it. In that
        case, ``message`` is also tracked as handed back.
        """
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
