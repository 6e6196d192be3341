"""A process of a release before 0.13.0 gets no link and no agents. Members in other languages may lack any feature."""

import pytest
from msgspec.structs import replace

from tests.unit.protocol.builders import node_id, request
from tests.unit.protocol.test_node import PEER, Wire
from zmqagents.errors import WireCode
from zmqagents.protocol import effects as e
from zmqagents.protocol.connections.features import FEATURES
from zmqagents.protocol.connections.handshake import REFUSE_AGAIN_S
from zmqagents.protocol.connections.lost import REFUSAL_LINGER_S
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.codec import Delta, encode_gossip
from zmqagents.protocol.wire.records import LINEAGE, LISTS_AGENTS, STREAMS_RESPONSES, HostedType, encode_record

OUTDATED = FEATURES - {LISTS_AGENTS}


def beside(features, **fields):
    wire = Wire()
    wire.record = replace(wire.record, features=frozenset(features), types={"old": HostedType("hash", 1)}, **fields)
    return wire


def gossip_its_record(wire):
    wire.node.receive_gossip(encode_gossip(Delta(node_id("third"), [encode_record(wire.record)])), wire.now_s)


def dial_and_be_welcomed(wire):
    wire.node.peer_discovered(("data://peer",), PEER, wire.now_s)
    [dial] = wire.effects(e.OpenPath)
    wire.node.path_up(dial.path, wire.now_s)
    wire.hear()
    wire.say(f.Welcome(1, "default", wire.node_session, encode_record(wire.record)), path=dial.path)


def assert_refused_once(wire):
    [bye, *goodbye], [refused] = wire.frames(), wire.effects(e.PeerRefused)
    assert [frame.code for frame in goodbye] == ([] if PEER in wire.node.membership else [0])
    assert (bye.code, bye.text) == (WireCode.VERSION_MISMATCH, refused.text)
    assert bye.text.startswith("peer runs zmqagents 0.12.0 or earlier")
    assert not wire.is_up


@pytest.mark.parametrize("features", [OUTDATED, {STREAMS_RESPONSES}])
def test_its_hello_is_refused(features):
    wire = beside(features)
    wire.say(wire.hello())
    assert_refused_once(wire)
    assert PEER not in wire.node.membership
    assert "peer runs zmqagents" in wire.node.outdated


@pytest.mark.parametrize("is_gossiped", [False, True])
def test_its_welcome_is_refused_and_what_follows_is_not_handled(is_gossiped):
    wire = beside(OUTDATED)
    if is_gossiped:
        gossip_its_record(wire)
    dial_and_be_welcomed(wire)
    assert_refused_once(wire)
    wire.send(request(1))
    assert not wire.is_up
    assert not wire.node.served.calls
    assert f.Hello not in map(type, wire.frames_during(3.0))


@pytest.mark.parametrize("is_gossiped", [False, True])
def test_hello_that_it_repeats_at_once_is_neither_answered_nor_logged(is_gossiped):
    wire = beside(OUTDATED)
    if is_gossiped:
        gossip_its_record(wire)
    for _ in range(2):
        wire.say(wire.hello())
        assert_refused_once(wire)
        wire.say(wire.hello())
        assert (wire.frames(), wire.effects(e.PeerRefused)) == ([], [])
        assert wire.node.is_synchronised() or is_gossiped
        wire.now_s += REFUSE_AGAIN_S


def test_connection_that_carries_the_refusal_is_closed_only_later():
    wire = beside(OUTDATED)
    dial_and_be_welcomed(wire)
    assert wire.effects(e.ClosePath) == []
    wire.frames_during(2 * REFUSAL_LINGER_S)
    assert len(wire.effects(e.ClosePath)) == 1


def test_its_types_do_not_count_if_another_member_gossips_its_record():
    wire = beside(OUTDATED)
    gossip_its_record(wire)
    assert [dial.endpoint for dial in wire.effects(e.OpenPath)] == ["data://peer"], "so that both sides log it"
    assert not wire.node.directory.hosts("old")
    assert "peer runs zmqagents" in wire.node.outdated


def test_guest_is_refused_but_stops_no_start():
    wire = beside(OUTDATED, guest=1)
    wire.say(wire.hello())
    assert_refused_once(wire)
    assert wire.node.outdated == ""


def test_process_of_another_cluster_is_refused_for_that_and_stops_no_start():
    wire = beside(OUTDATED, cluster="other")
    wire.say(replace(wire.hello(), cluster="other"))
    assert [bye.code for bye in wire.frames()] == [WireCode.WRONG_CLUSTER]
    assert wire.node.outdated == ""


@pytest.mark.parametrize(
    ("features", "quiet"),
    [(FEATURES, 0), ((), 0), ({LINEAGE, STREAMS_RESPONSES}, 0), ({STREAMS_RESPONSES}, 1), ((), 1)],
)
def test_member_of_a_current_release_or_in_another_language_is_admitted(features, quiet):
    wire = beside(features, quiet=quiet)
    wire.say(wire.hello())
    assert wire.is_up
    assert list(wire.node.directory.hosts("old")) == [PEER]
    assert wire.node.outdated == ""
