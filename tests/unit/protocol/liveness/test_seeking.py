"""Members that can't be dialled are asked, through others, to dial us; and how a node relays such requests."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tests.unit.protocol.builders import make_record, node_id
from zmqagents.protocol.link.peer import Peer
from zmqagents.protocol.liveness.dial import Dial
from zmqagents.protocol.liveness.seeking import AGAIN_S, LAST_S, SAME_HOST_SEEK_AFTER_S, SEEK_AFTER_S, ReverseDialler
from zmqagents.protocol.state import NodeLimits, NodeState
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.ids import NodeId
from zmqagents.protocol.wire.records import encode_record

OWN, SOUGHT, HELPER, ASKER = node_id("own"), node_id("sought"), node_id("helper"), node_id("asker")


class Bench:
    """A node with two members that it has links with, and one that it can't dial."""

    def __init__(self) -> None:
        self.now_s = 100.0
        self.state = NodeState(make_record("own"), NodeLimits(), self.now_s)
        self.dialled: list[NodeId] = []
        self.seeking = ReverseDialler(
            self.state, self.helpers, lambda peer, _endpoints, _now_s: self.dialled.append(peer.node_id)
        )
        for name in ("sought", "helper", "asker"):
            self.state.membership.merge(encode_record(make_record(name)), self.now_s)
        for node in (HELPER, ASKER):
            self.link(node)
        self.dial = Dial(("data://sought",), self.now_s)

    def link(self, node: NodeId) -> Peer:
        peer = self.state.peer(node)
        peer.dialled, peer.dialled_up = 1, True
        peer.link.path_usable()
        peer.link.hello(1, 0)
        return peer

    def helpers(self, node_id: NodeId, now_s: float) -> list[Peer]:
        return [self.state.peers[HELPER]]

    def seek(self, seconds: float) -> list[tuple[NodeId, f.ControlFrame]]:
        """What is sent while the dial isn't up for so long."""
        for _ in range(round(seconds / 0.25)):
            self.now_s += 0.25
            self.seeking.seek(SOUGHT, self.dial, self.now_s)
        return self.sent()

    def sent(self) -> list[tuple[NodeId, f.ControlFrame]]:
        made = [(peer.node_id, frame) for peer in self.state.peers.values() for frame in peer.controls]
        for peer in self.state.peers.values():
            peer.controls.clear()
        return made


@pytest.fixture
def bench() -> Bench:
    return Bench()


def test_unresponsive_member_is_sought_soon_and_then_with_backoff(bench: Bench) -> None:
    assert bench.seek(SEEK_AFTER_S - 0.25) == []
    assert bench.seek(0.25) == [(HELPER, f.Seek(SOUGHT, OWN))]
    assert len(bench.seek(AGAIN_S)) == 1
    bench.seek(60.0)
    assert len(bench.seek(10 * LAST_S)) == 10


@pytest.mark.parametrize(("refusals", "after_s"), [(0, SAME_HOST_SEEK_AFTER_S), (1, SEEK_AFTER_S)])
def test_member_at_our_own_address_is_sought_later_unless_it_refuses(bench, refusals, after_s):
    bench.state.membership.publish(make_record("own", endpoints=("tcp://10.0.0.1:1",)))
    neighbour = replace(make_record("sought", endpoints=("tcp://10.0.0.1:2",)), version=2)
    bench.state.membership.merge(encode_record(neighbour), bench.now_s)
    bench.dial.refusals = refusals
    assert bench.seek(after_s - 0.25) == []
    assert bench.seek(0.25) == [(HELPER, f.Seek(SOUGHT, OWN))]


def test_member_that_was_connected_once_is_not_sought(bench: Bench) -> None:
    bench.dial.succeeded(0.0)
    bench.dial.lost(bench.now_s)
    assert bench.seek(60.0) == []


def test_member_that_has_dialled_us_is_sought_no_more_until_it_is_lost(bench: Bench) -> None:
    bench.seek(20.0)
    peer = bench.state.peer(SOUGHT)
    peer.accepted = True
    assert bench.seek(60.0) == []
    peer.accepted = False
    assert len(bench.seek(0.25)) == 1


def test_node_that_is_sought_dials_the_seeker(bench: Bench) -> None:
    bench.seeking.asked(bench.state.peers[HELPER], f.Seek(OWN, ASKER), bench.now_s)
    assert bench.dialled == [ASKER]


def test_sought_node_uses_its_existing_connection_to_the_seeker(bench: Bench) -> None:
    bench.seeking.asked(bench.state.peers[HELPER], f.Seek(OWN, ASKER), bench.now_s)
    assert bench.sent() == [(ASKER, f.Ping(0, 0))]
    bench.seeking.asked(bench.state.peers[HELPER], f.Seek(OWN, SOUGHT), bench.now_s)
    assert bench.sent() == []


def test_node_that_is_sought_by_somebody_unknown_does_nothing(bench: Bench) -> None:
    bench.seeking.asked(bench.state.peers[HELPER], f.Seek(OWN, node_id("stranger")), bench.now_s)
    assert bench.dialled == []


def test_seek_is_forwarded_only_to_a_linked_member(bench: Bench) -> None:
    asker = bench.state.peers[ASKER]
    bench.seeking.asked(asker, f.Seek(HELPER, ASKER), bench.now_s)
    assert bench.sent() == [(HELPER, f.Seek(HELPER, ASKER))]
    bench.seeking.asked(asker, f.Seek(SOUGHT, ASKER), bench.now_s)
    bench.seeking.asked(bench.state.peers[HELPER], f.Seek(ASKER, SOUGHT), bench.now_s)
    assert bench.sent() == []
