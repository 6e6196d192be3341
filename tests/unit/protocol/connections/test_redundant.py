"""Which of the two connections of a pair is closed, when, and when it is dialled again."""

from __future__ import annotations

import pytest

from tests.unit.protocol.builders import make_record, node_id, request
from zmqagents.protocol.connections.dialling import ConnectionManager
from zmqagents.protocol.connections.handshake import Handshaker
from zmqagents.protocol.connections.lost import LostConnections
from zmqagents.protocol.connections.redundant import CALM_S
from zmqagents.protocol.effects import ClosePath, OpenPath
from zmqagents.protocol.link.peer import Peer
from zmqagents.protocol.liveness.timing import TOKENS
from zmqagents.protocol.state import NodeLimits, NodeState
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.codec import decode_envelope
from zmqagents.protocol.wire.ids import NodeId, PathId
from zmqagents.protocol.wire.records import encode_record

OWN, LOWER, GREATER = 5, 4, 6
DATA, GOSSIP = "data://peer", "gossip://peer"


class Bench:
    """A node that has a connection with one member each way; ``other`` names that member."""

    def __init__(self, other: int = LOWER) -> None:
        self.now_s = 100.0
        self.state = NodeState(make_record(OWN), NodeLimits(), self.now_s)
        greeter = Handshaker(self.state)
        self.dialling = ConnectionManager(self.state, greeter)
        self.lost = LostConnections(self.state, greeter, self.dialling, lambda _node_id, _now_s: None)
        record = make_record(other, endpoints=(DATA,), gossip_endpoints=(GOSSIP,))
        self.node_id: NodeId = node_id(other)
        self.state.membership.merge(encode_record(record), self.now_s)
        self.dialling.gossip.subscribe(record, self.now_s)
        self.dialling.gossip_up(GOSSIP, self.now_s)
        self.peer: Peer = self.state.peer(self.node_id)
        self.dialling.reach(self.peer, record.endpoints, self.now_s)
        self.dialled = self.peer.dialled or 0
        self.dialling.path_up(self.dialled, self.now_s)
        self.peer.link.hello(1, 0)
        self.peer.accepted = True
        self.lost.tick(self.now_s)
        self.take()

    def take(self) -> list[tuple[PathId, f.Frame]]:
        """What is sent, since the last time, without the PINGs that time the path."""
        direct, self.state.direct = self.state.direct, []
        sent = [(path, frame) for path, parts in direct for frame in decode_envelope(parts).frames]
        return [(path, frame) for path, frame in sent if type(frame) is not f.Ping or frame.token not in TOKENS]

    def done(self) -> list[object]:
        """What is opened and closed, since the last time."""
        effects, self.state.effects = self.state.effects, []
        return [effect for effect in effects if isinstance(effect, (OpenPath, ClosePath))]

    def wait(self, seconds: float) -> None:
        for _ in range(round(seconds / 0.25)):
            self.now_s += 0.25
            self.lost.tick(self.now_s)

    def answer(self, path: PathId | None = None) -> None:
        self.lost.redundant.answered(self.peer, self.node_id if path is None else path, self.now_s)

    def spare(self) -> None:
        """Let the pair come to rest, and the dialled connection be closed."""
        self.wait(CALM_S + 0.5)
        self.answer()
        assert self.peer.closed_redundant
        self.take()
        self.done()


@pytest.fixture
def bench() -> Bench:
    return Bench()


def test_peers_connection_is_probed_when_the_pair_has_been_idle(bench: Bench) -> None:
    bench.wait(CALM_S - 0.25)
    assert bench.take() == []
    bench.wait(0.5)
    assert bench.take() == [(bench.node_id, f.Ping(0, 0))]


def test_dialled_connection_is_closed_and_the_peer_greeted_when_its_connection_responds(bench: Bench) -> None:
    bench.done()
    bench.wait(CALM_S + 0.5)
    bench.take()

    bench.answer()

    assert bench.done() == [ClosePath(bench.dialled)]
    assert [(path, type(frame)) for path, frame in bench.take()] == [(bench.node_id, f.Hello)]
    assert bench.peer.path == bench.node_id


def test_nothing_is_closed_without_a_response_on_the_peers_own_connection(bench: Bench) -> None:
    bench.wait(CALM_S + 0.5)
    bench.answer(bench.dialled)
    bench.wait(60.0)

    assert (bench.peer.dialled, bench.peer.dialled_up) == (bench.dialled, True)
    assert 25 <= len(bench.take()) <= 31


def test_unsolicited_response_closes_nothing(bench: Bench) -> None:
    bench.answer()
    bench.wait(CALM_S / 2)
    bench.answer()

    assert (bench.peer.dialled, bench.peer.dialled_up) == (bench.dialled, True)


def test_response_closes_nothing_once_the_pair_is_busy_again(bench: Bench) -> None:
    bench.wait(CALM_S + 0.5)
    bench.peer.link.send(request(1))
    bench.answer()

    assert (bench.peer.dialled, bench.peer.dialled_up) == (bench.dialled, True)


def test_node_with_the_lower_id_keeps_what_it_has_dialled() -> None:
    bench = Bench(GREATER)
    bench.wait(60.0)
    bench.answer()

    assert bench.take() == []
    assert bench.peer.path == bench.dialled


@pytest.mark.parametrize("lack", ["own connection", "gossip", "membership", "direct meeting"])
def test_connection_is_kept_unless_it_is_redundant(bench: Bench, lack: str) -> None:
    if lack == "own connection":
        bench.peer.accepted = False
    elif lack == "gossip":
        bench.lost.gossip_down(GOSSIP, bench.now_s)
    elif lack == "membership":
        bench.state.membership.mark_dead(bench.node_id, 1, bench.now_s)
    else:
        bench.peer.forwarded = 77

    bench.wait(4 * CALM_S)
    bench.answer()

    assert not bench.peer.closed_redundant
    assert bench.peer.dialled == bench.dialled


def test_data_frames_postpone_closing_the_redundant_connection(bench: Bench) -> None:
    link = bench.peer.link
    for number in range(1, 9):
        bench.wait(CALM_S / 2)
        frames = f.Envelope(bench.node_id, bench.state.node_id, 1, number, link.session, 0, [f.Cancel(number)])
        assert len(link.receive(frames, bench.now_s)) == 1

    assert not any(type(frame) is f.Ping for _, frame in bench.take())


def test_peer_is_dialled_at_once_when_its_connection_refuses_a_send(bench: Bench) -> None:
    bench.spare()

    bench.lost.send_failed(bench.node_id, bench.now_s)

    assert [effect.endpoint for effect in bench.done() if isinstance(effect, OpenPath)] == [DATA]


def test_peer_is_dialled_at_once_when_the_connection_with_its_pub_is_lost(bench: Bench) -> None:
    bench.spare()

    bench.lost.gossip_down(GOSSIP, bench.now_s)

    assert [effect.endpoint for effect in bench.done() if isinstance(effect, OpenPath)] == [DATA]


def test_peer_that_is_listened_to_no_more_is_dialled_soon(bench: Bench) -> None:
    bench.spare()
    bench.dialling.gossip.unsubscribe(bench.node_id)

    bench.wait(0.5)

    assert [effect.endpoint for effect in bench.done() if isinstance(effect, OpenPath)] == [DATA]


def test_redundant_connection_is_closed_again_after_recovery(bench: Bench) -> None:
    bench.spare()
    bench.lost.send_failed(bench.node_id, bench.now_s)
    bench.dialling.path_up(bench.peer.dialled or 0, bench.now_s)
    bench.peer.accepted = True

    bench.spare()


def test_idle_member_is_not_redialled_when_rediscovered(bench: Bench) -> None:
    bench.spare()

    bench.dialling.peer_discovered((DATA,), bench.node_id, bench.now_s)
    bench.wait(60.0)

    assert bench.done() == []
    assert bench.peer.closed_redundant
