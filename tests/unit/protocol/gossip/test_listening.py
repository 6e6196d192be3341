"""Gossip on links, and what a new link causes (SPEC.md section 6.3)."""

from msgspec.structs import replace

from tests.unit.protocol.builders import make_record, node_id
from tests.unit.protocol.test_node import Wire, published
from zmqagents.protocol.connections.gossip_connections import UNHEARD_BEATS
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.records import LINK_GOSSIP, encode_record


def test_listen_is_repeated_only_after_several_silent_heartbeats():
    wire = Wire()
    wire.record = replace(wire.record, gossip_endpoints=(), features=frozenset({LINK_GOSSIP}))
    wire.bring_up()
    assert sum(isinstance(frame, f.Listen) for frame in wire.frames_during(2 * UNHEARD_BEATS + 1)) == 2


def test_newcomer_waits_for_its_first_table_before_it_pulls_another():
    wire = Wire()
    wire.say(wire.hello())
    wire.say(f.Hello(1, 1, "default", 0, encode_record(make_record("second"))), source=node_id("second"))
    assert sum(isinstance(frame, f.SyncPull) for frame in wire.frames()) == 1


def test_newer_record_in_a_members_greeting_is_not_relayed_in_a_small_cluster():
    wire = Wire()
    wire.bring_up()
    wire.frames_during(0.5)
    wire.node.take_effects()
    wire.record = replace(wire.record, version=2)
    wire.say(wire.hello())
    assert wire.node.membership.get(wire.record.node_id) == wire.record
    assert published(wire.node.take_effects()) == []
