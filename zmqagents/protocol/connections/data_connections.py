"""The DEALER connections of a node, which carry its links: to peers, and to candidates (SPEC.md section 1)."""

from __future__ import annotations

import math
from collections.abc import Iterator

from msgspec import Struct

from zmqagents.protocol.effects import ClosePath, OpenPath
from zmqagents.protocol.link.peer import Peer
from zmqagents.protocol.liveness.dial import Dial
from zmqagents.protocol.state import NodeState
from zmqagents.protocol.wire.ids import NodeId, PathId

MISTAKEN_RETRY_S = 5.0  # endpoints at which other nodes were found: that changes only when a process ends


class DataConnection(Struct, eq=False):
    """One DEALER."""

    path: int
    dial: Dial
    node_id: NodeId | None = None
    """The peer it belongs to; None until the node there has identified itself."""
    sought: NodeId | None = None
    """The node that is expected there; None unless it is a candidate."""
    refused: bool = False
    """Whether the node there refused us. It is not asked again on this connection."""
    close_at_s: float = math.inf
    """When to close it after a refusal, unless it is a seed's, or has a peer again."""
    asked_s: float = 0.0
    """When the node there was last asked for its id."""
    again_s: float | None = None
    """When to dial again if it has no endpoints, or all lead to other nodes. Its path is closed until then."""
    progress: tuple[int, int, int] | None = None
    """The progress of the peer's link at the last check in ``idle.py``."""
    idle_at_s: float = math.inf
    """When it counts as idle if the link makes no more progress."""


class DataConnections:
    """The data connections of one node, by path. ``Peer.dialled`` is the path of a peer's connection."""

    def __init__(self, state: NodeState) -> None:
        self._state = state
        self._by_path: dict[PathId, DataConnection] = {}

    def __len__(self) -> int:
        return len(self._by_path)

    def __iter__(self) -> Iterator[DataConnection]:
        return iter(list(self._by_path.values()))

    def get(self, path: PathId) -> DataConnection | None:
        """Return the connection with that path; None if it is closed, or no data connection."""
        return self._by_path.get(path)

    def at(self, endpoint: str) -> list[DataConnection]:
        """Return the connections to the endpoint, up or not."""
        return [connection for connection in self._by_path.values() if connection.dial.endpoint == endpoint]

    def dial_to(self, node_id: NodeId) -> Dial | None:
        """Return the state of our connection to the peer; None if there is none."""
        peer = self._state.peers.get(node_id)
        connection = self._by_path.get(peer.dialled) if peer is not None and peer.dialled is not None else None
        return connection.dial if connection is not None else None

    def peer_on(self, path: PathId) -> Peer | None:
        """Return the peer that the connection belongs to, if any."""
        connection = self._by_path.get(path)
        node_id = connection.node_id if connection is not None else None
        return self._state.peers.get(node_id) if node_id is not None else None

    def open(
        self, endpoints: tuple[str, ...], now_s: float, *, peer: Peer | None = None, sought: NodeId | None = None
    ) -> DataConnection:
        """Dial the first of the endpoints; for ``peer``, unless it is not known who is there.

        A peer without endpoints has a connection that never comes up: it measures how long the peer is awaited.
        """
        path = self._state.take_path()
        connection = self._by_path[path] = DataConnection(path, Dial(endpoints, now_s), sought=sought)
        if peer is not None:
            self.assign(connection, peer)
        if endpoints:
            self._state.effects.append(OpenPath(path, connection.dial.endpoint))
        else:
            connection.again_s = math.inf
        return connection

    def assign(self, connection: DataConnection, peer: Peer) -> None:
        """Assign the connection to the peer, and close the peer's previous one."""
        if peer.dialled is not None:  # its ROUTER has given our routing id to the newer connection (ROUTER_HANDOVER)
            self.close(peer.dialled)
        connection.node_id, connection.sought = peer.node_id, None
        peer.dialled, peer.dialled_up, peer.closed_redundant = connection.path, connection.dial.up, False

    def add_endpoints(self, node_id: NodeId) -> None:
        """Let a connection that began as a seed's fall back to the other endpoints in its member's record."""
        membership = self._state.membership
        record, dial = membership.get(node_id), self.dial_to(node_id)
        if record is not None and dial is not None and dial.up and len(dial.endpoints) == 1:
            others = (endpoint for endpoint in record.endpoints if endpoint not in membership.own.endpoints)
            dial.endpoints = tuple(dict.fromkeys((dial.endpoint, *others)))

    def detach(self, connection: DataConnection) -> None:
        """Detach the connection from its peer; it stays open."""
        peer = self.peer_on(connection.path)
        connection.node_id = None
        if peer is not None and peer.dialled == connection.path:
            peer.dialled, peer.dialled_up = None, False

    def close(self, path: int) -> None:
        """Close a connection, and stop dialling."""
        connection = self._by_path.get(path)
        if connection is None:
            return
        if connection.again_s is None:
            self._state.effects.append(ClosePath(path))
        self.detach(connection)
        del self._by_path[path]

    def up(self, connection: DataConnection, now_s: float) -> Peer | None:
        """Record a completed handshake. Returns the peer, if it is known."""
        connection.dial.succeeded(now_s)
        if connection.node_id is None:
            return None
        peer = self._state.peer(connection.node_id)
        peer.dialled_up = True
        return peer

    def down(self, connection: DataConnection, now_s: float) -> Peer | None:
        """Record a lost or refused connection, whose socket reconnects. Returns the peer whose path broke, if any."""
        peer = self.peer_on(connection.path)
        connection.dial.lost(now_s, heard_s=math.inf if peer is None else peer.heard_s)
        connection.refused = False
        if peer is None or peer.dialled != connection.path or not peer.dialled_up:
            return None
        peer.dialled_up = False
        return peer

    def reopen(self, connection: DataConnection) -> None:
        """Replace the socket by one to the current endpoint of the dial, on a new path."""
        del self._by_path[connection.path]
        if connection.again_s is None:
            self._state.effects.append(ClosePath(connection.path))
        connection.again_s = None
        connection.path = self._state.take_path()
        self._by_path[connection.path] = connection
        self._state.effects.append(OpenPath(connection.path, connection.dial.endpoint))
        if connection.node_id is not None:
            self._state.peer(connection.node_id).dialled = connection.path

    def leave_endpoint(self, connection: DataConnection, now_s: float) -> None:
        """Dial the next endpoint, or wait, because another node is at this one: two hosts may share an address."""
        if connection.node_id is not None:
            self._state.peer(connection.node_id).dialled_up = False
        connection.dial.mistaken(now_s)
        if connection.dial.refused:
            connection.again_s = now_s + MISTAKEN_RETRY_S
            self._state.effects.append(ClosePath(connection.path))
        else:
            self.reopen(connection)

    def leave_silent(self, now_s: float) -> None:
        """Dial the peer's next endpoint wherever the current one neither responds nor refuses."""
        for connection in self:
            peer = self.peer_on(connection.path)
            handshake_s = peer.timing.handshake_s if peer is not None else None
            if connection.again_s is not None:
                if connection.again_s <= now_s:
                    self.reopen(connection)
            elif connection.dial.is_overdue(now_s, stretch=self._state.limits.stretch, handshake_s=handshake_s):
                connection.dial.move(now_s)
                self.reopen(connection)

    def met(self, path: PathId) -> None:
        """Record that the peer itself responded to HELLO on the path."""
        connection = self._by_path.get(path)
        if connection is not None:
            connection.dial.meets()
        peer = self.peer_on(path)
        if peer is not None:
            peer.dialable = True
