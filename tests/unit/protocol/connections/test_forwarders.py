"""A node's side of the forwarder protocol."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tests.unit.protocol.builders import make_record, node_id, request
from zmqagents.errors import WireCode
from zmqagents.protocol import effects as e
from zmqagents.protocol.connections.forwarders import (
    ASK_AGAIN_S,
    ASK_LATER_S,
    HUNG_AFTER_S,
    MAX_CONTACTED,
    MAX_FORWARDERS,
    MAX_ROSTER,
)
from zmqagents.protocol.link.link import LinkStatus
from zmqagents.protocol.members.membership import MIN_EDITED_BYTES
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.codec import (
    GOSSIP_PREFIX,
    Delta,
    Heartbeat,
    decode_envelope,
    encode_envelope,
    encode_gossip,
)
from zmqagents.protocol.wire.ids import ANYONE, NodeId
from zmqagents.protocol.wire.record_edits import is_edits
from zmqagents.protocol.wire.records import RECORD_EDITS, encode_record

OWN, PEER = node_id("own"), node_id("peer")
FORWARDER, OTHER = node_id("forwarder"), node_id("other")
RECORD = make_record("peer", endpoints=("data://peer",), gossip_endpoints=("gossip://peer",))


class Wire:
    """A node and what it does; whatever it dials is only up once a test says so."""

    def __init__(self) -> None:
        self.now_s = 100.0
        self.node = Node(make_record("own", endpoints=("data://own",)), now_s=self.now_s)
        self.paths: dict[str, int] = {}
        self.effects: list[e.Effect] = []
        self.settle()

    def settle(self) -> list[tuple[int | bytes, list[f.Part]]]:
        """What is sent."""
        for effect in self.node.take_effects():
            self.effects.append(effect)
            if isinstance(effect, e.OpenPath):
                self.paths[effect.endpoint] = effect.path
        return self.node.transmit(self.now_s)

    def said(self) -> list[f.Frame]:
        """The frames that are sent; gossip is left out."""
        sent = [parts for _, parts in self.settle() if parts[0] != GOSSIP_PREFIX]
        return [frame for parts in sent for frame in decode_envelope(parts).frames]

    def pass_time(self, seconds: float) -> list[f.Frame]:
        """What is said meanwhile."""
        said: list[f.Frame] = []
        for _ in range(round(seconds / 0.25)):
            self.now_s += 0.25
            self.node.tick(self.now_s)
            said += self.said()
        return said

    def up(self, endpoint: str = "f1") -> list[f.Frame]:
        """A forwarder is named, and answers; what it is asked."""
        self.node.add_forwarder(endpoint, self.now_s)
        self.settle()
        self.node.path_up(self.paths[endpoint], self.now_s)
        return self.said()

    def hear(self, *frames: f.Frame, source: NodeId = FORWARDER, endpoint: str = "f1", session: int = 0) -> None:
        envelope = f.Envelope(source, OWN, session, 0, 0, 0, list(frames))
        self.node.receive(self.paths[endpoint], encode_envelope(envelope), self.now_s)

    def listing(self, *nodes: NodeId, endpoint: str = "f1", source: NodeId = FORWARDER) -> None:
        """It answers with who is attached."""
        self.hear(f.Roster(1, True, True, [OWN, *nodes], []), endpoint=endpoint, source=source)

    def change(self, attached: list[NodeId], gone: list[NodeId]) -> None:
        self.hear(f.Roster(0, False, True, attached, gone))

    def meet(self) -> None:
        """The peer greets by the forwarder, and the link is up."""
        hello = f.Hello(1, 1, "default", 0, encode_record(RECORD))
        self.hear(hello, source=PEER, session=7)
        session = self.node._state.peers[PEER].link.session
        self.hear(f.Welcome(1, "default", session, encode_record(RECORD)), source=PEER, session=7)
        assert self.node._state.peers[PEER].link.status is LinkStatus.UP
        self.said()

    def strays(self) -> list[str]:
        return [effect.text for effect in self.effects if isinstance(effect, e.MessageRejected)]

    @property
    def attached(self) -> bool:
        return not self.node.missing_forwarders()


@pytest.fixture
def wire() -> Wire:
    return Wire()


def greeted(said: list[f.Frame]) -> int:
    return sum(isinstance(frame, f.Hello) for frame in said)


class TestAttaching:
    def test_attach_is_sent_as_soon_as_the_forwarder_answers_the_dial(self, wire: Wire) -> None:
        assert wire.up() == [f.Attach(1, 1, "default", 1)]

    def test_attach_is_addressed_to_any_receiver(self, wire: Wire) -> None:
        wire.node.add_forwarder("f1", wire.now_s)
        wire.settle()
        wire.node.path_up(wire.paths["f1"], wire.now_s)
        [(path, parts)] = wire.settle()
        assert path == wire.paths["f1"]
        assert decode_envelope(parts).destination == ANYONE

    def test_attach_is_repeated_until_it_is_answered(self, wire: Wire) -> None:
        wire.up()
        assert len([frame for frame in wire.pass_time(3 * ASK_AGAIN_S) if isinstance(frame, f.Attach)]) == 3
        wire.listing()
        assert not any(isinstance(frame, f.Attach) for frame in wire.pass_time(HUNG_AFTER_S))

    def test_node_is_synchronised_once_a_forwarder_has_sent_its_roster(self, wire: Wire) -> None:
        wire.up()
        assert not wire.node.is_synchronised()
        wire.listing()
        assert wire.node.is_synchronised()

    @pytest.mark.parametrize("code", [WireCode.WRONG_CLUSTER, WireCode.VERSION_MISMATCH])
    def test_forwarder_that_cannot_serve_us_is_not_retried_until_it_reconnects(
        self, wire: Wire, code: WireCode
    ) -> None:
        wire.up()
        wire.hear(f.Bye(code, "no"))
        assert wire.pass_time(60) == []
        assert e.ForwarderLost("f1", "no") in wire.effects
        assert wire.node.is_synchronised()
        wire.node.path_down(wire.paths["f1"], wire.now_s)
        wire.node.path_up(wire.paths["f1"], wire.now_s)
        assert wire.said() == [f.Attach(1, 1, "default", 2)]

    def test_full_forwarder_is_retried_later(self, wire: Wire) -> None:
        wire.up()
        wire.hear(f.Bye(WireCode.FULL, "full"))
        assert wire.pass_time(ASK_LATER_S - 0.5) == []
        assert wire.pass_time(1.0) == [f.Attach(1, 1, "default", 2)]

    def test_forwarder_that_has_forgotten_us_is_reattached_at_once(self, wire: Wire) -> None:
        wire.up()
        wire.listing()
        wire.pass_time(1.0)
        wire.hear(f.Bye(WireCode.ILLEGAL_NOW, "attach first"))
        assert any(isinstance(frame, f.Attach) for frame in wire.pass_time(0.25))

    def test_silent_forwarder_is_pinged_and_then_not_used(self, wire: Wire) -> None:
        wire.up()
        wire.listing()
        said = wire.pass_time(HUNG_AFTER_S)
        assert f.Ping(0, 0) in said
        assert wire.attached
        wire.pass_time(0.5)
        assert not wire.attached

    def test_forwarder_that_answers_pings_is_used(self, wire: Wire) -> None:
        wire.up()
        wire.listing()
        for _ in range(10):
            if f.Ping(0, 0) in wire.pass_time(1.0):
                wire.hear(f.Pong(0))
        assert wire.attached

    def test_number_of_dialled_forwarders_is_bounded(self, wire: Wire) -> None:
        for number in range(MAX_FORWARDERS):
            wire.up(f"f{number}")
        wire.node.add_forwarder("f16", wire.now_s)
        wire.settle()
        assert len(wire.node._dialling.attachments) == MAX_FORWARDERS
        assert "f16" not in wire.paths

    def test_unreachable_forwarder_is_replaced_by_a_newly_resolved_one(self, wire: Wire) -> None:
        for number in range(MAX_FORWARDERS):
            wire.up(f"f{number}")
        wire.node.path_down(wire.paths["f3"], wire.now_s)
        wire.up("new")
        assert e.ClosePath(wire.paths["f3"]) in wire.effects


class TestRoster:
    def test_unknown_nodes_are_greeted(self, wire: Wire) -> None:
        wire.up()
        wire.listing(PEER, node_id("b"))
        assert greeted(wire.said()) == 2

    def test_newcomer_is_greeted(self, wire: Wire) -> None:
        wire.up()
        wire.listing()
        wire.said()
        wire.change([PEER], [])
        assert greeted(wire.said()) == 1

    def test_a_few_are_greeted_in_a_large_cluster_and_newcomers_are_left_to_gossip(self, wire: Wire) -> None:
        wire.up()
        wire.listing(*(node_id(number) for number in range(500)))
        assert greeted(wire.said()) == MAX_CONTACTED
        wire.change([PEER], [])
        assert greeted(wire.said()) == 0

    def test_listing_in_pages_counts_once_it_is_complete(self, wire: Wire) -> None:
        wire.up()
        wire.hear(f.Roster(1, True, False, [PEER], []))
        assert not wire.attached
        wire.hear(f.Roster(1, True, True, [node_id("b")], []))
        assert greeted(wire.said()) == 2

    def test_listing_replaces_the_previous_roster(self, wire: Wire) -> None:
        wire.up()
        wire.listing(PEER)
        wire.meet()
        wire.listing(node_id("b"))
        assert wire.node._state.peers[PEER].path is None

    def test_listing_is_bounded(self, wire: Wire) -> None:
        wire.up()
        for page in range(4):
            ids = [node_id(4_096 * page + number) for number in range(4_096)]
            wire.hear(f.Roster(1, True, page == 3, ids, []))
        [attachment] = wire.node._dialling.attachments._serving
        assert len(attachment.roster) <= MAX_ROSTER
        wire.change([node_id(f"x{number}") for number in range(4_096)], [])
        assert len(attachment.roster) <= MAX_ROSTER

    def test_node_cannot_speak_for_the_forwarder(self, wire: Wire) -> None:
        wire.up()
        wire.listing(PEER)
        wire.said()
        wire.hear(f.Roster(0, True, True, [], []), source=OTHER)
        wire.settle()
        assert wire.strays() == ["ILLEGAL_NOW: a ROSTER that is not the forwarder's"]
        assert wire.node._state.peers[PEER].path == wire.paths["f1"]

    def test_goodbye_of_a_node_is_not_the_forwarders(self, wire: Wire) -> None:
        wire.up()
        wire.listing(PEER)
        wire.hear(f.Bye(0, "left"), source=OTHER)
        assert wire.attached

    def test_peer_that_refuses_us_is_not_greeted_again_while_it_stays(self, wire: Wire) -> None:
        wire.up()
        wire.listing(PEER)
        wire.said()
        wire.hear(f.Bye(WireCode.VERSION_MISMATCH, "no"), source=PEER)
        assert PEER not in wire.node._state.peers
        assert greeted(wire.pass_time(3.0)) == 0
        wire.change([], [PEER])
        wire.change([PEER], [])
        assert greeted(wire.said()) == 1


class TestPaths:
    def test_call_goes_to_the_forwarder(self, wire: Wire) -> None:
        wire.up()
        wire.listing(PEER)
        wire.meet()
        wire.node.call(PEER, request(1), "token", None, wire.now_s)
        [(path, parts)] = wire.settle()
        assert path == wire.paths["f1"]
        assert decode_envelope(parts).destination == PEER

    def test_unacknowledged_frames_go_to_the_other_forwarder_after_a_greeting(self, wire: Wire) -> None:
        wire.up("f1")
        wire.up("f2")
        wire.listing(PEER, endpoint="f1")
        wire.meet()
        wire.listing(PEER, endpoint="f2", source=OTHER)
        wire.node.call(PEER, request(1), "token", None, wire.now_s)
        wire.said()
        wire.node.path_down(wire.paths["f1"], wire.now_s)
        [(path, parts)] = [one for one in wire.settle() if one[1][0] != GOSSIP_PREFIX]
        assert path == wire.paths["f2"]
        [hello] = decode_envelope(parts).frames
        assert isinstance(hello, f.Hello)
        assert hello.known_session == 7

    def test_gossip_is_sent_to_each_forwarder_and_taken_from_it(self, wire: Wire) -> None:
        wire.up("f1")
        wire.up("f2")
        wire.listing(PEER, endpoint="f1")
        wire.meet()
        wire.listing(endpoint="f2", source=OTHER)
        wire.node.publish_record(wire.node.record)
        sent = [path for path, parts in wire.settle() if parts[0] == GOSSIP_PREFIX]
        assert sorted(map(str, sent)) == sorted(str(wire.paths[name]) for name in ("f1", "f2"))
        beat = encode_gossip(Heartbeat(PEER, 1, 1, b"8 bytes.", 3))
        wire.node.receive(wire.paths["f1"], beat, wire.now_s)
        assert wire.node._state.peers[PEER].load == 3
        assert wire.strays() == []

    def test_gossip_on_the_path_of_a_stranger_is_dropped(self, wire: Wire) -> None:
        wire.node.receive(PEER, encode_gossip(Delta(PEER, [encode_record(make_record("peer"))])), wire.now_s)
        wire.settle()
        assert (wire.node.membership.get(PEER), wire.strays()) == (None, [])

    def test_gossip_of_an_unheard_member_is_requested(self, wire: Wire) -> None:
        wire.up()
        wire.listing(PEER)
        wire.meet()
        assert f.Listen(True, [PEER], []) in wire.pass_time(0.5)
        for _ in range(4):  # its PUB is heard
            wire.node.gossip_up("gossip://peer", wire.now_s)
            wire.node.receive_gossip(encode_gossip(Heartbeat(PEER, 1, 1, b"8 bytes.", 3)), wire.now_s)
            said = wire.pass_time(0.5)
            wire.change([], [])
            if f.Listen(False, [], [PEER]) in said:
                return
        raise AssertionError("it was not told to stop")

    def test_envelope_that_cannot_be_read_ends_the_link_of_its_author(self, wire: Wire) -> None:
        wire.up()
        wire.listing(PEER)
        wire.meet()
        [header] = encode_envelope(f.Envelope(PEER, OWN, 7, 1, 0, 0, [request(1)]))
        wire.node.receive(wire.paths["f1"], [header[:-1]], wire.now_s)
        wire.settle()
        assert wire.node._state.peers[PEER].link.status is not LinkStatus.UP
        assert wire.attached


def test_second_endpoint_of_a_forwarder_is_dialled_again_when_the_one_in_use_is_lost(wire: Wire) -> None:
    for endpoint in ("f1", "f2"):
        wire.up(endpoint)
        wire.listing(endpoint=endpoint)
    closed = wire.paths["f1"]
    wire.node.path_down(wire.paths["f2"], wire.now_s)
    wire.pass_time(0.25)
    assert wire.paths["f1"] != closed


def test_connection_that_may_be_displaced_by_another_endpoint_is_dialled_again_and_awaited(wire: Wire) -> None:
    wire.up("f1")
    wire.up("f2")
    displaced = wire.paths["f1"]
    wire.listing(endpoint="f2")
    wire.pass_time(0.5)
    assert e.ClosePath(displaced) in wire.effects
    assert not wire.node.is_synchronised()
    wire.up("f1")
    wire.listing(endpoint="f1")
    assert wire.node.serving_forwarders() == ["f1", "f2"]
    assert wire.attached
    assert wire.node.is_synchronised()


def test_silent_forwarder_beside_another_is_dialled_again_only_once(wire: Wire) -> None:
    wire.up("f1")
    wire.up("f2")
    wire.listing(endpoint="f2")
    wire.pass_time(0.5)
    wire.up("f1")
    wire.pass_time(3)
    assert sum(isinstance(effect, e.ClosePath) for effect in wire.effects) == 1


@pytest.mark.parametrize("answer", [f.Roster(1, True, True, [OWN], []), f.Bye(WireCode.FULL, "full")])
def test_forwarder_that_responds_after_another_keeps_its_connection(wire: Wire, answer: f.Frame) -> None:
    wire.up("f1")
    wire.up("f2")
    wire.listing(endpoint="f2")
    wire.hear(answer, source=OTHER)
    wire.pass_time(1)
    assert not any(isinstance(effect, e.ClosePath) for effect in wire.effects)


@pytest.mark.parametrize("order", [("f1", "f2"), ("f2", "f1")])
def test_newer_connection_with_a_forwarder_stays_whichever_response_is_read_first(wire: Wire, order) -> None:
    wire.up("f1")
    wire.up("f2")
    for endpoint in order:
        wire.listing(endpoint=endpoint)
    wire.settle()
    assert [effect for effect in wire.effects if isinstance(effect, e.ClosePath)] == [e.ClosePath(wire.paths["f1"])]
    assert wire.node.serving_forwarders() == ["f1", "f2"]


def test_peer_that_greets_through_a_forwarder_is_no_longer_reached_on_its_own_connection(wire: Wire) -> None:
    wire.up()
    wire.listing(PEER)
    hello = f.Hello(1, 1, "default", 0, encode_record(RECORD))
    wire.node.receive(PEER, encode_envelope(f.Envelope(PEER, OWN, 7, 0, 0, 0, [hello])), wire.now_s)
    assert wire.node.reach_of(PEER, wire.now_s).path == "accepted"
    wire.hear(hello, source=PEER, session=7)
    assert wire.node.reach_of(PEER, wire.now_s).path == "forwarded"


@pytest.mark.parametrize("applies_edits", [True, None])
def test_large_record_is_edited_only_if_the_forwarder_applies_edits(applies_edits: bool | None) -> None:
    wire = Wire()
    node = wire.node
    node.publish_record(replace(node.record, features=frozenset({RECORD_EDITS, "x" * MIN_EDITED_BYTES})))
    wire.up()
    wire.hear(f.Roster(1, True, True, [OWN], [], applies_edits))

    node.publish_record(replace(node.record, pinned=frozenset({"camera/door"})))

    [news] = node.membership.own_since(node.record.version - 1)
    assert is_edits(news) == bool(applies_edits)
