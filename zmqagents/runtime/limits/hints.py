"""Warns if the number of a type's hosts doesn't have the effect that its user expects.

Further hosts take nothing of a type without limits whose messages all go to one key. No default can spread those, since
the agent may keep its state in attributes.

A periodic scan finds that, so messages pay nothing. A finding has to last, because bursts cause it too.

*Rejected:* warning of busy agents that stay where they are when workers join. Every deploy of a correct program leaves
such agents. ``moving.py`` warns once they wait for slots.
"""

from __future__ import annotations

from zmqagents._logging import Log
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire.ids import AgentKey, agent_type_of
from zmqagents.runtime.activations.catalog import Catalog
from zmqagents.runtime.activations.persistence import is_built_in
from zmqagents.runtime.limits.limiter import Limiter
from zmqagents.runtime.limits.moving import HINT_S, SCAN_S, SCAN_S_PER_MESSAGE
from zmqagents.runtime.telemetry.counters import RunRecorder

CROWD = 8  # running handlers of one agent; fewer are no load that another host would ease


class ScalingHints:
    """Logs at most one warning for each agent type."""

    def __init__(self, node: Node, catalog: Catalog, limiter: Limiter, runs: RunRecorder) -> None:
        self._node = node
        self._catalog = catalog
        self._limiter = limiter
        self._runs = runs
        self._scan_at_s = 0.0
        self._since_s: dict[str, float] = {}
        """Since when every scan has had a finding, by agent type."""
        self._log = Log()

    def tick(self, now_s: float) -> None:
        """Scan, if that is due."""
        if now_s < self._scan_at_s:
            return
        running = self._runs.count_by_agent()
        self._scan_at_s = now_s + max(SCAN_S, SCAN_S_PER_MESSAGE * running.total())
        busy = [key for key, count in running.items() if count >= CROWD and self._keeps_load_from_other_hosts(key)]
        self._since_s = {name: self._since_s.get(name, now_s) for name in map(agent_type_of, busy)}
        for agent_type, since_s in self._since_s.items():
            if now_s - since_s >= HINT_S:
                self._log.warn_once(
                    "hosts-idle",
                    agent_type,
                    "other processes host %r too, but can't take any of this one's load: all its messages are for one"
                    " key, and one key is one instance. Give each user or task its own key, or, if the agent keeps no"
                    " state, write @placement('least_loaded') above its class. @concurrency(movable=False) silences"
                    " this warning, which is logged once",
                    agent_type,
                )

    def _keeps_load_from_other_hosts(self, key: AgentKey) -> bool:
        """Return whether this is its type's only agent here, and the application has not said that it means that."""
        catalog = self._catalog
        agent_type = agent_type_of(key)
        if catalog.by_type[agent_type] != 1 or agent_type in self._limiter.limits:
            return False
        if key in catalog.registered_instances or key in catalog.dormant:  # the handlers of a dormant agent only wait
            return False
        cls = catalog.class_of(key)
        if cls is None or is_built_in(cls):
            return False
        directory = self._node.directory
        hosts = directory.hosts(agent_type)
        return len(hosts) > 1 and self._node.node_id in hosts and not directory.is_stateless(key)
