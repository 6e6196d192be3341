"""Unregisters the agent types of AgentChat teams that were garbage-collected.

Each team registers types and subscriptions of its own, and AutoGen has no way to remove them. A server that creates a
team per visitor would hold every conversation, and publish an ever larger record. They are removed when the next team
starts, not in the finalizer, which may run in any thread.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Sequence

from zmqagents.protocol.node import Node
from zmqagents.protocol.wire.ids import AgentKey, agent_type_of
from zmqagents.runtime.activations.catalog import Catalog
from zmqagents.runtime.events.subscriptions import Subscriptions


class Teams:
    """The teams that use one runtime."""

    def __init__(self, catalog: Catalog, subscriptions: Subscriptions) -> None:
        self._catalog = catalog
        self._subscriptions = subscriptions
        self._dropped: deque[Sequence[AgentKey]] = deque()

    def add(self, team: object, agents: Sequence[AgentKey], node: Node | None) -> None:
        """A team has registered the types of these agents. ``node`` is None unless the runtime is started."""
        weakref.finalize(team, self._dropped.append, agents)
        unused: list[AgentKey] = []
        for _ in range(len(self._dropped)):
            keys = self._dropped.popleft()
            if node is not None and any(
                one is not None and one.running for one in map(node.agents.activations.get, keys)
            ):
                self._dropped.append(keys)
            else:
                unused += keys
        if unused:
            self._remove(unused, node)

    def _remove(self, agents: Sequence[AgentKey], node: Node | None) -> None:
        types, subscriptions = set(map(agent_type_of, agents)), self._subscriptions
        for identity, entry in subscriptions.entries().items():
            if entry.agent_type in types:
                subscriptions.remove(identity)
        for key in agents:
            if node is not None:
                node.agents.retire(key)
            self._catalog.remove(key)
            self._catalog.factories.remove(agent_type_of(key))
