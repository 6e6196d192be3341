"""A quiet member behind NAT, which reaches the others through one sealed forwarder (SPEC.md sections 12 and 13)."""

from __future__ import annotations

from tests.simulation.clocks import Clock
from tests.simulation.forwarders import Forwarder
from tests.simulation.quiet import QuietMember
from tests.unit.protocol.builders import node_id
from zmqagents.errors import RemoteProtocolError
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.codec import decode_envelope
from zmqagents.protocol.wire.ids import ANYONE, NodeId, PathId


class ForwardedQuietMember(QuietMember):
    """It drops stale seals, and draws no conclusion from them."""

    def __init__(self, forwarder: Forwarder, name: str) -> None:
        network = forwarder.network
        super().__init__(network, name, name, node_id(name), [], listens=False)
        self.clock = Clock()
        self._sealer = network.sealing.sealer_of(self)
        self._path = self._dial(forwarder.endpoint)
        self._roster: set[NodeId] = set()

    def path_up(self, path: int, now_s: float) -> None:
        self._reply(path, ANYONE, f.Attach(1, 1, "default", 1))

    def _reach(self, node_id: NodeId):
        peer = self._peers.get(node_id)
        if peer is None and node_id in self._roster and node_id in self.membership:
            peer = self._greet(node_id)
        return peer

    def _greet(self, node_id: NodeId):
        peer = self._state.peer(node_id)
        peer.forwarded = self._path
        self._handshaker.send_hello_anew(peer, self._path, self.now_s)
        return peer

    def _send_raw(self, path: PathId, parts: list[f.Part], *, sure: bool = False) -> bool:
        return super()._send_raw(path, self._sealer.seal(path, parts), sure=sure)

    def receive(self, path: PathId, parts: list[f.Part]) -> None:
        if not self._sealer.is_sealed(parts):
            self._read_roster(decode_envelope(parts).frames[0])
            return
        try:
            opened = self._sealer.open(parts)
        except RemoteProtocolError:
            return
        if opened is not None:
            super().receive(path, opened)

    def _take(self, peer, path: PathId, envelope: f.Envelope) -> None:
        peer.forwarded = self._path
        super()._take(peer, path, envelope)

    def _read_roster(self, frame: f.Frame) -> None:
        if isinstance(frame, f.Roster):
            for other in sorted(set(frame.attached) - self._roster - {self.node_id}):
                self._roster.add(other)
                self._greet(other)
