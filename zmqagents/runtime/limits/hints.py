"""Warns if the number of a type's hosts doesn't have the effect that its user expects.

Further hosts take nothing of a type without limits whose messages all go to one key. No default can spread those, since
the agent may keep its state in attributes. And more hosts than ``per_cluster`` exceed that limit.

A periodic scan finds both, so messages pay nothing. A finding has to last, because bursts and deploys cause both too.

*Rejected:* warning of busy agents that stay where they are when workers join. Every deploy of a correct program leaves
such agents. ``moving.py`` warns once they wait for slots.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

from zmqagents._logging import Log
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire.ids import AgentKey, agent_type_of
from zmqagents.runtime.activations.catalog import Catalog
from zmqagents.runtime.activations.persistence import is_built_in
from zmqagents.runtime.limits.limiter import Limiter
from zmqagents.runtime.limits.moving import HINT_S, SCAN_S, SCAN_S_PER_MESSAGE
from zmqagents.runtime.telemetry.counters import RunRecorder

CROWD = 8  # running handlers of one agent; fewer are no load that another host would ease
OVERLAP_S = 30.0  # in a rolling deploy, a host runs beside its successor until that is ready


class _Finding(NamedTuple):
    name: str
    agent_type: str
    text: str
    patience_s: float
    """How long it has to last before it is logged."""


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
        findings = [*self._busy_singletons(running), *self._exceeded_limits()]
        self._since_s = {found.agent_type: self._since_s.get(found.agent_type, now_s) for found in findings}
        for name, agent_type, text, patience_s in findings:
            if now_s - self._since_s[agent_type] >= patience_s and not self._has_warned_of(agent_type):
                self._log.warn_once(name, agent_type, "%s", text)

    def _has_warned_of(self, agent_type: str) -> bool:
        return any(self._log.has_logged(name, agent_type) for name in ("hosts-idle", "hosts-exceed-limit"))

    def _busy_singletons(self, running: Counter[AgentKey]) -> Iterator[_Finding]:
        for key, handlers in running.items():
            if handlers >= CROWD and self._keeps_load_from_other_hosts(key):
                agent_type = agent_type_of(key)
                text = (
                    f"other processes host {agent_type!r} too, but can't take any of this one's load: all its messages"
                    " are for one key, and one key is one instance. Give each user or task its own key, or, if the"
                    " agent keeps no state, write @placement('least_loaded') above its class."
                    " @concurrency(movable=False) silences this warning, which is logged once"
                )
                yield _Finding("hosts-idle", agent_type, text, HINT_S)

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

    def _exceeded_limits(self) -> Iterator[_Finding]:
        for agent_type, limits in self._limiter.limits.items():
            limit = limits.concurrency.per_cluster
            if limit is None or self._limiter.pool_type_of(agent_type) != agent_type:
                continue
            hosts = len(self._node.directory.hosts(agent_type))
            if hosts > limit:
                text = (
                    f"{agent_type!r} has more hosts than per_cluster={limit}. Each keeps one slot, so {hosts} handlers"
                    " can run at once: host it in fewer processes, or raise the limit. This is logged once"
                )
                yield _Finding("hosts-exceed-limit", agent_type, text, OVERLAP_S)
