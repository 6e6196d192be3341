"""Known nodes that may be listening somewhere, and when to dial each (SPEC.md sections 6.4 and 12.6).

- **Dead**: a member that was marked dead may only have been cut off, and refutes its death when it is reached.
- **Lost**: a dead member whose tombstone has expired while its host stayed silent. The outage may still end.
- **Moved**: a member that discovery shows at endpoints which its record lacks.
- **Forwarded**: a member that is reached by a forwarder may also be reachable directly, or become so.

Behind NAT, an endpoint of a record may belong to another process. So a new connection belongs to no peer, and is no
evidence about any, until the node there has identified itself. The same applies to connections to seeds.
"""

from __future__ import annotations

from enum import Enum, auto

from msgspec import Struct

from zmqagents.protocol.connections.data_connections import DataConnection, DataConnections
from zmqagents.protocol.connections.handshake import Handshaker
from zmqagents.protocol.connections.seeds import Seeds
from zmqagents.protocol.link.peer import Peer
from zmqagents.protocol.state import NodeState
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.ids import ANYONE, NodeId

IDENTIFY_RETRY_S = 2.0  # of the PING that asks an unidentified peer for its id
SOON_S = 2.0  # after a failed attempt, if the member has no other path, or shares its endpoint with another one


class Reason(Enum):
    """Why a node may be at the endpoints."""

    DEAD = auto()
    LOST = auto()
    MOVED = auto()
    FORWARDED = auto()


class _Rule(Struct, frozen=True):
    max_count: int
    """The size of the table. For forwarded members, which are all listed, the number of concurrent dials."""
    first_wait_s: float = 0.0
    """The wait after a failed attempt; it doubles each time."""
    max_wait_s: float = 0.0
    try_s: float = float("inf")
    """Timeout of one attempt."""


RULES = {
    # Only the newest: those that return bring the others' records. A crash is likelier than a partition.
    Reason.DEAD: _Rule(64, 2.0, 16.0),
    Reason.LOST: _Rule(4, 16.0, 16.0, try_s=5.0),  # few, because hosts that are gone for good stay in the table
    Reason.MOVED: _Rule(16, try_s=5.0),
    Reason.FORWARDED: _Rule(16, 5.0, 60.0, try_s=5.0),  # 5 s: a connection, its handshake and a PING
}


class Candidate(Struct, eq=False):
    """A node to dial, and the state of the attempts."""

    reason: Reason
    node_id: NodeId
    endpoints: tuple[str, ...]
    dial_at_s: float
    """Time of the next attempt; during one, its timeout."""
    wait_s: float
    """Wait after the next failed attempt."""
    failed_s: float = 0.0
    connection: DataConnection | None = None
    """The current attempt; None between attempts, and once the node is found."""


class Candidates:
    """The candidates of one node."""

    def __init__(self, state: NodeState, handshaker: Handshaker, data: DataConnections, seeds: Seeds) -> None:
        self._state = state
        self._handshaker = handshaker
        self._data = data
        self._seeds = seeds
        self._nodes: dict[Reason, dict[NodeId, Candidate]] = {reason: {} for reason in Reason}
        self._direct_attempts = 0
        """Current attempts to reach forwarded members directly."""

    def _add(self, reason: Reason, node_id: NodeId, endpoints: tuple[str, ...], dial_at_s: float) -> Candidate:
        """Add a candidate; the oldest is dropped if the table is full."""
        table = self._nodes[reason]
        self.drop(reason, node_id)
        if len(table) >= RULES[reason].max_count:
            self.drop(reason, next(iter(table)))
        candidate = table[node_id] = _candidate(reason, node_id, endpoints, dial_at_s)
        return candidate

    def moved(self, node_id: NodeId, endpoints: tuple[str, ...], now_s: float) -> None:
        """Make one attempt to find a member at new endpoints. A failure is no evidence against it."""
        self.drop(Reason.MOVED, node_id)
        free = tuple(endpoint for endpoint in endpoints if not self._data.at(endpoint))
        if free:
            self._attempt(self._add(Reason.MOVED, node_id, free, now_s), free, now_s)

    # -- dead members ------------------------------------------------------------------------------------------

    def died(self, node_id: NodeId, endpoints: tuple[str, ...], now_s: float, *, seen: bool = False) -> None:
        """Keep dialling a dead member while its tombstone lasts; at once if discovery has ``seen`` it."""
        known = self._nodes[Reason.DEAD].get(node_id)
        if known is not None and seen and known.endpoints == endpoints:
            if known.connection is None:
                known.dial_at_s = min(known.dial_at_s, now_s)
        elif endpoints:
            self._add(Reason.DEAD, node_id, endpoints, now_s if seen else now_s + RULES[Reason.DEAD].first_wait_s)
        if seen:
            self._dial_dead(now_s)

    def _dial_dead(self, now_s: float) -> None:
        for node_id, dead in list(self._nodes[Reason.DEAD].items()):
            if not self._state.membership.has_tombstone(node_id):
                if dead.connection is not None and not self._seeds.include(dead.endpoints):
                    self._add(Reason.LOST, node_id, dead.endpoints, now_s + RULES[Reason.LOST].first_wait_s)
                self.drop(Reason.DEAD, node_id)
        for candidate in [*self._nodes[Reason.DEAD].values(), *self._nodes[Reason.LOST].values()]:
            peer = self._state.peers.get(candidate.node_id)
            is_dialled = candidate.connection is not None or (peer is not None and peer.dialled is not None)
            if candidate.dial_at_s <= now_s and not is_dialled:
                free = tuple(endpoint for endpoint in candidate.endpoints if not self._is_taken(endpoint))
                if free:
                    self._attempt(candidate, free, now_s)
                else:  # dialling it again would end our other connection there
                    self.drop(candidate.reason, candidate.node_id)

    def withdraw(self, endpoint: str) -> None:
        """Stop dialling dead members at a seed address that DNS no longer returns."""
        for candidate in [*self._nodes[Reason.DEAD].values(), *self._nodes[Reason.LOST].values()]:
            if endpoint in candidate.endpoints:
                self.drop(candidate.reason, candidate.node_id)

    def _is_taken(self, endpoint: str) -> bool:
        """Return whether another node is known to listen there, or a seed's connection will find whoever does."""
        if self._seeds.include((endpoint,)):  # a frozen node that resumes would admit both, and then read only one
            return True
        there = [connection for connection in self._data.at(endpoint) if connection.dial.up]
        return any(other.refused or (other.node_id is not None and other.dial.met) for other in there)

    # -- members at forwarders ---------------------------------------------------------------------------------

    def go_direct(self, peer: Peer, now_s: float) -> None:
        """Dial a member that is or was reached by a forwarder, if an attempt is due."""
        record = self._state.membership.get(peer.node_id)
        if record is None or not record.endpoints or peer.dialled is not None or peer.accepted:
            return
        if self._direct_attempts >= RULES[Reason.FORWARDED].max_count:
            return
        candidate = self._forwarded(peer.node_id, now_s)
        if candidate.connection is not None:
            return
        if candidate.dial_at_s <= now_s or (peer.path is None and now_s - candidate.failed_s >= SOON_S):
            self._attempt(candidate, record.endpoints, now_s)

    def leave_direct(self, peer: Peer, now_s: float) -> None:
        """Close the direct connection to a forwarded member, and try again later."""
        was = peer.path
        if peer.dialled is not None:
            self._data.close(peer.dialled)
        self._postpone(self._forwarded(peer.node_id, now_s), now_s)
        if peer.path is not None and peer.path != was:
            self._handshaker.send_hello(peer, peer.path, now_s)

    def hurry(self, node_id: NodeId, now_s: float) -> None:
        """Make the next attempt for a forwarded member due: its PUB could be reached."""
        candidate = self._nodes[Reason.FORWARDED].get(node_id)
        if candidate is not None and candidate.connection is None:
            candidate.dial_at_s = min(candidate.dial_at_s, now_s)

    def _forwarded(self, node_id: NodeId, now_s: float) -> Candidate:
        return self._nodes[Reason.FORWARDED].setdefault(node_id, _candidate(Reason.FORWARDED, node_id, (), now_s))

    def _dial_forwarded(self, now_s: float) -> None:
        for peer in self._state.peers.values():
            if not peer.met_by_forwarder:
                continue
            dial = self._data.dial_to(peer.node_id)
            late = dial is not None and not dial.up and now_s - dial.since_s >= self._try_s(Reason.FORWARDED)
            if late and peer.forwarded is not None:
                self.leave_direct(peer, now_s)
            self.go_direct(peer, now_s)

    # -- identification ----------------------------------------------------------------------------------------

    def _attempt(self, candidate: Candidate, endpoints: tuple[str, ...], now_s: float) -> None:
        candidate.connection = self._data.open(endpoints, now_s, sought=candidate.node_id)
        candidate.dial_at_s = now_s + self._try_s(candidate.reason)
        self._direct_attempts += candidate.reason is Reason.FORWARDED

    def _try_s(self, reason: Reason) -> float:
        return self._state.limits.stretch * RULES[reason].try_s

    def _postpone(self, candidate: Candidate, now_s: float, *, soon: bool = False) -> None:
        """End the attempt and schedule the next one, with exponential backoff unless ``soon``."""
        self._release(candidate)
        candidate.dial_at_s, candidate.failed_s = now_s + (SOON_S if soon else candidate.wait_s), now_s
        if not soon:
            candidate.wait_s = min(2 * candidate.wait_s, RULES[candidate.reason].max_wait_s)

    def _release(self, candidate: Candidate) -> None:
        if candidate.connection is not None:
            candidate.connection = None
            self._direct_attempts -= candidate.reason is Reason.FORWARDED

    def _candidate_for(self, connection: DataConnection) -> Candidate | None:
        """Return the candidate whose attempt the connection is."""
        for table in self._nodes.values():
            candidate = table.get(connection.sought) if connection.sought is not None else None
            if candidate is not None and candidate.connection is connection:
                return candidate
        return None

    def up(self, connection: DataConnection, now_s: float) -> None:
        """Ask the unidentified node on a new connection for its id. Only one connection per endpoint is retained.

        A ROUTER keeps the newest connection of a node and closes the others. Their DEALERs would reconnect and displace
        that one in turn, faster than a distant node can respond. A connection of a known peer takes precedence, then
        that of a seed.
        """
        there = self._data.at(connection.dial.endpoint)
        if any(other.node_id is not None for other in there):
            self.failed(connection, now_s)
            return
        survivor = min(there, key=lambda other: (other.sought is not None, other.path))
        for other in there:
            if other is survivor:
                continue
            both = self._candidate_for(other), self._candidate_for(survivor)
            take_turns = all(candidate is not None and candidate.reason is Reason.FORWARDED for candidate in both)
            self.failed(other, now_s, soon=take_turns)
        if survivor is connection:
            self._request_id(connection, now_s)

    def _request_id(self, connection: DataConnection, now_s: float) -> None:
        self._state.send_on_path(connection.path, ANYONE, f.Ping(connection.path, 0))
        connection.asked_s = now_s

    def answered(self, path: int, node_id: NodeId, now_s: float) -> None:
        """Assign the connection ``path`` to ``node_id``, which has identified itself there.

        The response may arrive on another path, as a ROUTER uses the newest connection of a node.
        """
        connection = self._data.get(path)
        if connection is None or connection.node_id is not None:
            return
        self._seeds.answered(connection.dial.endpoint, node_id)
        candidate = self._candidate_for(connection)
        if node_id == self._state.node_id or connection.sought not in (None, node_id):
            self.failed(connection, now_s)
            if candidate is not None and candidate.reason in (Reason.DEAD, Reason.LOST):  # its port has been reused
                self.drop(candidate.reason, candidate.node_id)
            return
        if candidate is not None:
            self._postpone(candidate, now_s)
        connection.sought = None
        self.drop(Reason.FORWARDED, node_id)
        peer = self._state.peer(node_id)
        self._data.assign(connection, peer)
        self._data.add_endpoints(node_id)
        connection.dial.meets()
        if connection.dial.up:
            self._handshaker.send_hello_anew(peer, path, now_s)

    def failed(self, connection: DataConnection, now_s: float, *, soon: bool = False) -> None:
        """Close an attempt that has not found its node."""
        candidate = self._candidate_for(connection)
        if candidate is not None:
            self._postpone(candidate, now_s, soon=soon)
            if candidate.reason is Reason.LOST and connection.dial.refused:  # its host is back without it
                self.drop(Reason.LOST, candidate.node_id)
        self._data.close(connection.path)

    def drop(self, reason: Reason, node_id: NodeId) -> None:
        """Stop dialling the node."""
        candidate = self._nodes[reason].pop(node_id, None)
        if candidate is not None and candidate.connection is not None:
            self._data.close(candidate.connection.path)
            self._release(candidate)

    def tick(self, now_s: float) -> None:
        """Make the attempts that are due."""
        for connection in self._data:  # the PING or its PONG may be lost
            unknown = connection.node_id is None and connection.dial.up and not connection.refused
            if unknown and connection.asked_s + IDENTIFY_RETRY_S <= now_s:
                self._request_id(connection, now_s)
            candidate = self._candidate_for(connection) if connection.sought is not None else None
            if candidate is not None and candidate.dial_at_s <= now_s:
                self.failed(connection, now_s)
        self._seeds.tick(now_s)
        self._dial_dead(now_s)
        self._dial_forwarded(now_s)


def _candidate(reason: Reason, node_id: NodeId, endpoints: tuple[str, ...], dial_at_s: float) -> Candidate:
    return Candidate(reason, node_id, endpoints, dial_at_s, RULES[reason].first_wait_s)
