"""A simulated process that publishes to topics, as the runtime does."""

from __future__ import annotations

from typing import Any

from tests.simulation.network import Network
from tests.simulation.process import Process
from tests.unit.protocol.builders import event as make_event
from zmqagents.protocol import effects as e
from zmqagents.protocol.state import NodeLimits
from zmqagents.protocol.wire.ids import AgentKey

LIMITS = NodeLimits(host_wait_s=5.0, reach_wait_s=30.0)  # the runtime's defaults
TICK_S = 0.5  # by which the age of a waiting event may be off


class TopicProcess(Process):
    """Each topic has the name of the agent type that is meant to get its events."""

    def __init__(self, network: Network, name: str, *, limits: NodeLimits = LIMITS, **options: Any) -> None:
        self.meant_for: dict[str, AgentKey] = {}
        """The events that were accepted, in order, each with the agent that the program expects to get it."""
        self.refused_at_s: list[float] = []
        """When publishing has raised."""
        self.overdue: set[str] = set()
        """The events that were given up after ``reach_wait_s``."""
        self._overdue_at_s: dict[str, float] = {}
        self._limits = limits
        super().__init__(network, name, limits=limits, **options)

    def announce(self, topic_type: str, source: str = "a", prefix: str = "e") -> None:
        """Publish an event to the subscribers that this node knows, unless it is refused."""
        keys = [f"{agent_type}/{source}" for agent_type in self.node.directory.agent_types(topic_type)]
        if any(self.node.outage.is_overdue(self.node.agents.event_target(key), key) for key in keys):
            self.refused_at_s.append(self.network.now_s)
            return
        message_id = f"{prefix}{len(self.meant_for)}@{self.name}"
        self.meant_for[message_id] = f"{topic_type}/{source}"
        self._overdue_at_s[message_id] = self.network.now_s + self._limits.reach_wait_s - TICK_S
        if keys:
            self.node.deliver(make_event(message_id, keys), self.now_s)
            self._settle()

    def apply(self, effect: e.Effect) -> None:
        super().apply(effect)
        if isinstance(effect, e.EventDeadLettered):
            message_id = effect.event.message_id
            if self.network.now_s >= self._overdue_at_s.get(message_id, 0.0):
                self.overdue.add(message_id)
