"""Agents that serve here again because their handoff has failed (SPEC.md section 8.6)."""

from __future__ import annotations

from zmqagents.protocol.agents.activations import ActivationEntry
from zmqagents.protocol.state import NodeState
from zmqagents.protocol.wire.ids import AgentKey, NodeId

POSTPONE_S = 1.0  # for the held messages to start, and for a duplicate to yield


class Postponed:
    """Keeps agents from migrating to the node that didn't take them: for a moment, and while that is cut off."""

    def __init__(self, state: NodeState) -> None:
        self._state = state
        self._agents: dict[NodeId, dict[AgentKey, tuple[float, ActivationEntry]]] = {}
        """By the node that they were bound for, with the time at which each is due; earliest first."""

    def add(self, activation: ActivationEntry, to: NodeId, now_s: float) -> None:
        """Postpone the agent's migration to that node."""
        agents = self._agents.setdefault(to, {})
        agents.pop(activation.key, None)
        agents[activation.key] = now_s + POSTPONE_S, activation
        self._state.wake_by(now_s + POSTPONE_S)

    def includes(self, key: AgentKey, to: NodeId) -> bool:
        """Return whether the agent must not migrate to that node yet."""
        return key in self._agents.get(to, ())

    def take_due(self, now_s: float) -> list[ActivationEntry]:
        """Remove and return the agents that may try again. Some may have left this node meanwhile."""
        due: list[ActivationEntry] = []
        for to, agents in list(self._agents.items()):
            if to in self._state.membership and self._state.is_cut_off(to):
                continue
            for key, (due_s, activation) in list(agents.items()):
                if due_s > now_s:
                    self._state.wake_by(due_s)
                    break
                del agents[key]
                due.append(activation)
            if not agents:
                del self._agents[to]
        return due
