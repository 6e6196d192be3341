"""Seeds: configured endpoints, at which any node may be listening (SPEC.md section 6.5).

One name may stand for hundreds of processes. A few are dialled first, and the records they send identify the rest.
"""

from __future__ import annotations

import math

from msgspec import Struct

from zmqagents.protocol.connections.data_connections import DataConnection, DataConnections
from zmqagents.protocol.connections.discovered import is_pending
from zmqagents.protocol.members.overlay import CLIQUE_MAX
from zmqagents.protocol.state import NodeState
from zmqagents.protocol.wire.ids import NodeId

MAX_SEEDS = 1_024  # further ones are ignored
REDIAL_S = 2.0  # of a seed whose node is gone


class _Seed(Struct):
    node_id: NodeId | None = None
    """The node that last responded."""
    checked_s: float = -math.inf
    """When it was last dialled, or found to belong to a member."""


class Seeds:
    """The seeds of one node."""

    def __init__(self, state: NodeState, data: DataConnections) -> None:
        self._state = state
        self._data = data
        self._seeds: dict[str, _Seed] = {}

    def add(self, endpoint: str, now_s: float) -> None:
        """Add a seed. The first few are dialled at once."""
        if endpoint in self._seeds or endpoint in self._state.membership.own.endpoints or len(self._seeds) >= MAX_SEEDS:
            return
        seed = self._seeds[endpoint] = _Seed()
        if len(self._seeds) <= CLIQUE_MAX:
            seed.checked_s = now_s
            if all(connection.sought is not None for connection in self._data.at(endpoint)):
                self._data.open((endpoint,), now_s)

    def remove(self, endpoint: str) -> None:
        """Stop dialling a seed. A member that was met there stays connected."""
        self._seeds.pop(endpoint, None)
        for connection in self._unidentified():
            if connection.dial.endpoint == endpoint:
                self._data.close(connection.path)

    def include(self, endpoints: tuple[str, ...]) -> bool:
        """Return whether one of the endpoints is a seed."""
        return any(endpoint in self._seeds for endpoint in endpoints)

    def answered(self, endpoint: str, node_id: NodeId) -> None:
        """Record which node is at the endpoint, if that is a seed."""
        if endpoint in self._seeds:
            self._seeds[endpoint].node_id = node_id

    def unanswered(self) -> list[str]:
        """Return the seeds at which no node has been found yet."""
        taken = self._member_endpoints()
        return [endpoint for endpoint, seed in self._seeds.items() if seed.node_id is None and endpoint not in taken]

    def has_unidentified(self, *, connected: bool = False) -> bool:
        """Return whether a node at a seed may yet identify itself; with ``connected``, only if its connection is up."""
        dials = [connection.dial for connection in self._unidentified() if not connection.refused]
        if connected:
            return any(dial.up for dial in dials)
        # Of two connections to one node, its ROUTER reads only the newer. The other stays silent until it times out.
        answered = self._answered_endpoints()
        if not all(dial.refused or (dial.up and dial.endpoint in answered) for dial in dials):
            return True
        untried = {endpoint for endpoint, seed in self._seeds.items() if seed.checked_s == -math.inf}
        return bool(untried) and not untried <= self._member_endpoints()

    def tick(self, now_s: float) -> None:
        """Dial seeds that belong to no member. The batch doubles while nobody responds at those already dialled."""
        due = [(endpoint, seed) for endpoint, seed in self._seeds.items() if seed.checked_s + REDIAL_S <= now_s]
        if not due:
            return
        taken = self._member_endpoints() | {
            connection.dial.endpoint for connection in self._data if connection.sought is None
        }
        dials = [connection.dial for connection in self._unidentified()]
        pending = sum(is_pending(dial, now_s - dial.since_s) for dial in dials)
        budget = max(CLIQUE_MAX, len(dials) - pending) - pending
        for endpoint, seed in due:
            if endpoint in taken or (seed.node_id is not None and seed.node_id in self._state.membership):
                seed.checked_s = now_s
            elif budget > 0:
                budget -= 1
                seed.checked_s = now_s
                self._data.open((endpoint,), now_s)

    def _unidentified(self) -> list[DataConnection]:
        return [connection for connection in self._data if connection.node_id is None and connection.sought is None]

    def _answered_endpoints(self) -> set[str]:
        """Return all endpoints of the members that have responded at a seed."""
        found = (self._state.membership.get(seed.node_id) for seed in self._seeds.values() if seed.node_id is not None)
        return {endpoint for record in found if record is not None for endpoint in record.endpoints}

    def _member_endpoints(self) -> set[str]:
        return {endpoint for record in self._state.membership.live() for endpoint in record.endpoints}
