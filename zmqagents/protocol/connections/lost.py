"""Handles connections that break, are refused, or reach the wrong node (SPEC.md section 6.4).

The sockets reconnect by themselves. Meanwhile the link continues on another path, if there is one; the peer's next
endpoint is dialled; and the failure detector (``liveness/failure_detector.py``) checks whether the peer may be dead.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from zmqagents.protocol.connections.candidates import Reason
from zmqagents.protocol.connections.dialling import ConnectionManager
from zmqagents.protocol.connections.handshake import Handshaker
from zmqagents.protocol.connections.idle import IdleConnections
from zmqagents.protocol.connections.redundant import RedundantConnections
from zmqagents.protocol.connections.wrong_clocks import WrongClocks
from zmqagents.protocol.link.peer import Peer
from zmqagents.protocol.liveness.evidence import NEVER_UP_AFTER_S, is_out_of_reach
from zmqagents.protocol.liveness.failure_detector import FailureDetector
from zmqagents.protocol.state import NodeState
from zmqagents.protocol.wire.ids import NodeId, PathId

REFUSAL_LINGER_S = 1.0  # closing a connection drops what is queued on it, such as our refusal of a WELCOME


class LostConnections:
    """Handles the failures of one node's connections. ``declare_dead`` is called with the id of a dead member."""

    def __init__(
        self,
        state: NodeState,
        handshaker: Handshaker,
        dialling: ConnectionManager,
        declare_dead: Callable[[NodeId, float], None],
    ) -> None:
        self._state = state
        self._handshaker = handshaker
        self._dialling = dialling
        self._data = dialling.data
        self._gossip = dialling.gossip
        self.declare_dead = declare_dead
        self.detector = FailureDetector(state, dialling, declare_dead)
        self.clocks = WrongClocks(state, dialling.attachments)
        self.redundant = RedundantConnections(state, handshaker, dialling)
        self.idle = IdleConnections(state, dialling)

    # -- connections that we have dialled ----------------------------------------------------------------------

    def path_down(self, path: int, now_s: float) -> None:
        """Handle a lost data connection; its socket reconnects."""
        connection = self._data.get(path)
        if connection is None:
            self._dialling.attachments.path_down(path, now_s)
            return
        peer = self._data.down(connection, now_s)
        if peer is not None and peer.path is not None:
            self._handshaker.send_hello(peer, peer.path, now_s)

    def path_refused(self, path: int, now_s: float) -> None:
        """Handle a refused data connection: dial the peer's next endpoint, or check whether the peer is dead."""
        connection = self._data.get(path)
        self.path_down(path, now_s)
        if connection is None:
            return
        if connection.dial.record_refusal():
            connection.dial.tried_s = now_s
            self._data.reopen(connection)
        if not connection.dial.refused:
            return
        if connection.sought is not None:
            self._dialling.candidates.failed(connection, now_s)
        elif connection.node_id is not None:
            self._check_or_forget(connection.node_id, now_s)

    def _check_or_forget(self, node_id: NodeId, now_s: float) -> None:
        if self._state.membership.get(node_id) is not None:
            self.detector.check(node_id, now_s)
        else:
            self.forget(node_id)

    def wrong_node(self, path: PathId, source: NodeId, now_s: float) -> None:
        """Handle a response from the wrong node, ``source``: a peer that had responded on the path before is dead.

        Ignored if the path now belongs to ``source``: the response was to an envelope for the earlier peer.
        """
        connection = self._data.get(path)
        if connection is None or connection.node_id is None or connection.node_id == source:
            return
        node_id = connection.node_id
        peer = self._state.peers.get(node_id)
        if peer is not None and peer.met_by_forwarder:  # its endpoints may be unroutable from here
            self._dialling.candidates.leave_direct(peer, now_s)
            return
        own = self._state.membership.own.endpoints
        if not connection.dial.met and not set(connection.dial.endpoints) <= set(own):
            self._data.leave_endpoint(connection, now_s)
            if connection.dial.refused:
                self._check_or_forget(node_id, now_s)
        elif self._state.membership.get(node_id) is None:
            self.forget(node_id)
        else:  # it had responded there, or its record lists our own endpoints: we have taken over its port
            self.declare_dead(node_id, now_s)

    def gossip_down(self, endpoint: str, now_s: float) -> None:
        """Handle a lost connection with a member's PUB."""
        for node_id, dial in self._gossip.at(endpoint):
            peer = self._state.peers.get(node_id)
            dial.lost(now_s, heard_s=math.inf if peer is None else peer.heard_s)
            if peer is not None:
                self.redundant.redial(peer, now_s)

    def gossip_refused(self, endpoint: str, now_s: float) -> None:
        """Handle a refused connection with a member's PUB."""
        self.gossip_down(endpoint, now_s)
        for node_id, _ in self._gossip.at(endpoint):
            self._gossip.refused(node_id, now_s)
            self.detector.check(node_id, now_s)

    # -- connections that others have dialled ------------------------------------------------------------------

    def send_failed(self, path: PathId, now_s: float) -> None:
        """Handle a message that the transport rejected. The link sends it again after the next HELLO or PING."""
        if isinstance(path, int):
            self._dialling.attachments.send_failed(path)
            return
        peer = self._state.peers.get(path)
        if peer is not None:
            was = peer.accepted
            self.detector.accepted_lost(peer)
            self.redundant.redial(peer, now_s)
            if was and (peer.dialled_up or peer.forwarded is not None):
                self._handshaker.send_hello_now(peer, now_s)

    # -- time --------------------------------------------------------------------------------------------------

    def tick(self, now_s: float) -> None:
        """Check every peer with a broken connection, and dial what is due."""
        if not self.detector.tick(now_s):
            return
        self._dialling.leave_silent(now_s)
        if not self.detector.has_stalled(now_s):  # else fresh seals may wait behind those that have aged here
            self.clocks.tick(now_s)
        self._check_all(now_s)
        self.detector.seeking.tick(now_s)
        self.idle.tick(now_s)
        self._dialling.tick(now_s)

    def _check_all(self, now_s: float) -> None:
        stretch = self._state.limits.stretch
        for node_id in self._gossip.nodes():
            gossip = self._gossip.dial_to(node_id)
            if gossip is not None and not gossip.up:
                self.detector.check(node_id, now_s)
                self.detector.seeking.seek(node_id, gossip, now_s)
        for connection in self._data:
            owner, dial = connection.node_id, connection.dial
            if owner is None and connection.close_at_s <= now_s:
                self._data.close(connection.path)
            if owner is None or dial.up:
                continue
            if self._state.membership.get(owner) is not None or is_out_of_reach([dial], 0.0, now_s, stretch=stretch):
                self._check_or_forget(owner, now_s)
            self.detector.seeking.seek(owner, dial, now_s)
        for peer in list(self._state.peers.values()):
            if peer.unforwarded_s is not None:
                self.detector.check(peer.node_id, now_s)
            if self._state.membership.get(peer.node_id) is not None:
                self.detector.check_link(peer, now_s)
            elif peer.dialled is None and peer.forwarded is None and now_s - peer.heard_s >= stretch * NEVER_UP_AFTER_S:
                self.forget(peer.node_id)
            self.redundant.check(peer, now_s)

    # -- teardown ----------------------------------------------------------------------------------------------

    def refused(self, peer: Peer, now_s: float) -> None:
        """Forget a non-member after either side refused the handshake. It gets no HELLO until it has a new path."""
        self._dialling.attachments.avoid(peer.node_id)
        connection = self._data.get(peer.dialled) if peer.dialled is not None else None
        if connection is not None:
            self._data.detach(connection)
            connection.refused = True
            if not self._dialling.seeds.include((connection.dial.endpoint,)):
                connection.close_at_s = now_s + REFUSAL_LINGER_S
        self.forget(peer.node_id)

    def forget(self, node_id: NodeId) -> None:
        """Drop everything about the node: connections, link, calls, suspicions."""
        self.detector.suspicions.forget(node_id)
        self.redundant.forget(node_id)
        self._dialling.candidates.drop(Reason.FORWARDED, node_id)
        self._gossip.unsubscribe(node_id)
        peer = self._state.peers.get(node_id)
        if peer is None:
            return
        if peer.dialled is not None:
            self._data.close(peer.dialled)
        self._state.reset_link(peer)
        del self._state.peers[node_id]
        self._state.dirty.pop(node_id, None)
