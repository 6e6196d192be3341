"""Call chains (SPEC.md section 8.2): which handler a nested call goes back to, through any number of agents.

A handler that awaits a call waits for all the nested calls, too. An agent that is about to move must therefore accept
the calls of every chain that has a handler running on it, or both would deadlock.

A chain gets its number when its first handler makes its first call, so handlers that call nobody cost nothing.
"""

from __future__ import annotations

from collections import Counter

from zmqagents.protocol.wire.bounds import MAX_UINT
from zmqagents.protocol.wire.ids import AgentKey, ChainId, NodeId


class Chains:
    """The chains that have a handler running on this node that has made a call."""

    def __init__(self, node_id: NodeId) -> None:
        self._last = int.from_bytes(node_id[-8:], "big") & MAX_UINT  # each node starts at a different number
        self._running: dict[ChainId, Counter[AgentKey]] = {}

    def begin(self) -> ChainId:
        """Return the number of a new chain."""
        self._last = (self._last + 1) & MAX_UINT
        return self._last

    def join(self, key: AgentKey, chain: ChainId) -> None:
        """Add a handler of the agent to the chain, before its first call. Call ``leave`` when it ends."""
        self._running.setdefault(chain, Counter())[key] += 1

    def leave(self, key: AgentKey, chain: ChainId) -> None:
        """Remove a handler that has ended from the chain."""
        agents = self._running[chain]
        agents[key] -= 1
        if not agents[key]:
            del agents[key]
            if not agents:
                del self._running[chain]

    def is_here(self, chain: ChainId | None) -> bool:
        """Return whether a handler on this node may be waiting for calls of the chain."""
        return chain in self._running

    def is_at(self, key: AgentKey, chain: ChainId | None) -> bool:
        """Return whether a handler of this agent may be waiting for calls of the chain."""
        return chain is not None and key in self._running.get(chain, ())
